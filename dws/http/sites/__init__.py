"""Site behaviour: `_redirects`, `_headers`, folder listings and the choice of a release."""
