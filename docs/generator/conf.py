"""The Sphinx settings of the manual."""

import builtins

from docutils.nodes import document
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

import dws

project = "dws"
release = dws.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]

myst_heading_anchors = 6
myst_enable_extensions = ["deflist"]
# Smart quotes would turn the two hyphens of a flag into a dash.
smartquotes = False
highlight_language = "text"
# A code block in a language that Pygments does not know, such as Caddy's, is shown without colours.
suppress_warnings = ["misc.highlighting_failure"]

# Docstrings put code in single backticks.
default_role = "literal"
autodoc_member_order = "bysource"
napoleon_use_ivar = True
maximum_signature_line_length = 90
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"dws {release}"
html_copy_source = False
html_show_copyright = False
html_use_index = False
html_domain_indices = False


def _qualify_builtins(app: Sphinx, page: document) -> None:
    """Keep Sphinx from linking the type `bytes` to a member of that name, such as `PutResult.bytes`."""
    for link in page.findall(pending_xref):
        if link.get("refdomain") == "py" and hasattr(builtins, link["reftarget"]):
            link["reftarget"] = f"builtins.{link['reftarget']}"


def setup(app: Sphinx) -> None:
    app.connect("doctree-read", _qualify_builtins)
