"""A joiner trains on the completions that its predecessor has generated, including their images."""

import numpy as np
import pytest
import torch

from ftkit.transformers.completions import NOTHING, decode, encode
from tests.conftest import install_apart

CPU = torch.device("cpu")


def test_tensors_and_arrays_keep_their_types_and_values():
    ids, pixels = torch.arange(4), np.arange(6, dtype=np.uint8).reshape(2, 3)[:, ::-1]
    (found,) = decode(encode([{"ids": ids, "images": [pixels]}]), CPU)
    torch.testing.assert_close(found["ids"], ids)
    assert isinstance(found["images"][0], np.ndarray)
    np.testing.assert_array_equal(found["images"][0], pixels, strict=True)


def test_completions_that_cannot_be_shared_are_reported_once(caplog):
    class Sound: ...

    assert [encode([{"audio": Sound()}]) for _ in range(2)] == [NOTHING] * 2
    assert caplog.text.count("of the type Sound") == 1


@pytest.mark.extended
def test_an_image_of_any_mode_keeps_its_pixels(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(install_apart(tmp_path, "pillow"))
    from PIL import Image, ImageOps

    first = Image.fromarray(np.random.default_rng(0).integers(256, size=(3, 5, 4), dtype=np.uint8))
    images = [first.convert(mode) for mode in ("RGB", "RGBA", "P", "L", "1", "CMYK", "F")]
    images[0].info["transparency"] = images[0].getpixel((0, 0))
    rotation = Image.Exif()
    rotation[0x0112] = 6
    images[2].save(tmp_path / "rotated.png", exif=rotation)
    images.append(Image.open(tmp_path / "rotated.png"))

    def seen(image):
        return image.mode, image.size, ImageOps.exif_transpose(image).convert("RGBA").tobytes()

    assert [*map(seen, decode(encode(images), CPU))] == [*map(seen, images)]
