"""Configure the site that `make docs` builds from the pages and the public docstrings.

The README is the front page. The build fails on a broken link or a page that is missing from the menu.
"""

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sphinx.application import Sphinx

MENU = """
```{toctree}
:caption: Start
:hidden:
docs/tutorial
docs/concepts
docs/porting
```
```{toctree}
:caption: Train
:hidden:
docs/planned-batch
docs/data
docs/checkpoints
docs/frameworks
docs/gpus
```
```{toctree}
:caption: Run
:hidden:
docs/launching
docs/faults
docs/monitoring
```
```{toctree}
:caption: Other ways
:hidden:
docs/without-a-plan
docs/toolkit
```
```{toctree}
:caption: Look up
:hidden:
docs/reference
docs/api
docs/limits
docs/benchmarks
SECURITY
CHANGELOG
```
```{toctree}
:caption: Earlier releases
:hidden:
changelog/0.9.0
changelog/0.8.0
changelog/0.7.0
changelog/0.6.0
changelog/0.5.0
changelog/0.4.0
changelog/0.3.0
changelog/0.2.0
changelog/0.1.0
```
```{toctree}
:caption: Development
:hidden:
CONTRIBUTING
TESTING
RELEASING
ARCHITECTURE
scripts/bench/README
docs/internals/step
docs/internals/membership
docs/internals/state
docs/internals/data
docs/internals/script
docs/internals/launchers
docs/internals/invariants
docs/internals/keys
docs/internals/threads
docs/internals/process
```
"""

project = "ftkit"
copyright = "The ftkit developers"
root_doc = "README"
include_patterns = ["*.md", "changelog/*.md", "docs/*.md", "docs/internals/*.md", "docs/*.rst"]
include_patterns += ["scripts/bench/README.md"]
exclude_patterns = [".*", "build", "dist", "ftkit-demo*"]

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinxcontrib.mermaid"]
myst_fence_as_directive = ["mermaid"]
myst_heading_anchors = 4  # generate the same heading anchors as GitHub
autodoc_member_order = "bysource"
autodoc_typehints = "description"
default_role = "code"  # single backticks mark code, which keeps docstrings readable in editors

highlight_language = "text"  # for blocks without a language, which hold commands and their output
html_title = "ftkit"
html_theme = "furo"
html_extra_path = ["site"]


def finish_front_page(app: "Sphinx", page: str, source: list[str]) -> None:
    """Append the menu to the README, and point its images at their location in the site."""
    if page == root_doc:
        source[0] = source[0].replace('"docs/site/', '"') + MENU


def include_recipes(app: "Sphinx", page: str, source: list[str]) -> None:
    """Show a recipe's text below each link to it that stands on a line of its own.

    A Git host cannot include files, so it shows only the link.
    """

    def include(link: re.Match[str]) -> str:
        language = {"sbatch": "bash", "service": "ini", "yaml": "yaml"}[link[2]]
        return f"{link[0]}\n\n```{{literalinclude}} {link[1]}\n:language: {language}\n```"

    source[0] = re.sub(r"^\[.+\]\((\.\./examples/deploy/.+\.(\w+))\)$", include, source[0], flags=re.M)


def setup(app: "Sphinx") -> None:
    """Register the handlers that adapt the pages; Sphinx calls this function."""
    app.connect("source-read", finish_front_page)
    app.connect("source-read", include_recipes)
