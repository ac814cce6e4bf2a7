"""Static site features: `_redirects`, `_headers`, folder listings and choosing the deployed version."""
