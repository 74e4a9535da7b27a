"""`bench checkpoint` on a small state reports all figures, and the killed job loses nothing."""

import json

import pytest

from scripts.bench.cli import main


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("fork_server")
def test_every_method_reports_its_figures_and_the_killed_job_matches_an_undisturbed_one(capsys):
    flags = ["--sizes", "8", "--groups", "2", "--reps", "1", "--period-ms", "20", "--rounds", "3"]
    assert main(["checkpoint", "--json", *flags]) == 0
    result = json.loads(capsys.readouterr().out)
    assert [row["method"] for row in result["rows"]] == ["torch.save", "dcp.save", "dcp.async_save", "ftkit"]
    assert all(row["durable_s"] > 0 and row["resume_s"] > 0 for row in result["rows"])
    assert result["ratios"][0]["durable_to_fastest"] > 0
    assert (result["kills"], result["sigterms"]) == (3, 1)
    assert result["failed_resumes"] == result["steps_lost_to_sigterm"] == 0
    assert result["max_weight_difference"] < 1e-12
    assert result["each_sample_used_once"]
