"""How `make docs` makes a site of the pages as they are, and of the docstrings of all public names.

The README is the front page. A link that leads nowhere, or a page that is missing in the menu, ends it.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sphinx.application import Sphinx

MENU = """
```{toctree}
:caption: Begin
:hidden:
docs/first-hour
docs/first-script
docs/porting
docs/lightning
docs/transformers
docs/torchft
docs/compared
```
```{toctree}
:caption: Train
:hidden:
docs/data
docs/sharding
docs/gpus
docs/local-training
docs/loops
docs/changing-models
docs/options
```
```{toctree}
:caption: Run it
:hidden:
docs/operations
docs/preemptible
docs/settings
docs/nvidia-resiliency
docs/chaos
docs/benchmarks
```
```{toctree}
:caption: Look inside
:hidden:
docs/api
ARCHITECTURE
docs/transport
CONTRIBUTING
CHANGELOG
```
"""

project = "ftkit"
copyright = "The ftkit developers"
root_doc = "README"
include_patterns = ["*.md", "docs/*.md", "docs/*.rst"]
exclude_patterns = [".*", "build", "dist", "ftkit-demo*"]

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinxcontrib.mermaid"]
myst_fence_as_directive = ["mermaid"]
myst_heading_anchors = 4  # links to headings, as GitHub has them
autodoc_member_order = "bysource"
autodoc_typehints = "description"
default_role = "code"  # docstrings are read in editors and terminals: there `name` is enough

highlight_language = "text"  # of blocks that name none: commands, and what they print
html_title = "ftkit"
html_theme = "furo"
html_extra_path = ["site"]


def finish_front_page(app: "Sphinx", page: str, source: list[str]) -> None:
    """Add the menu, which GitHub could not show; the pictures lie beside the page."""
    if page == root_doc:
        source[0] = source[0].replace('"docs/site/', '"') + MENU


def setup(app: "Sphinx") -> None:
    """Called by Sphinx."""
    app.connect("source-read", finish_front_page)
