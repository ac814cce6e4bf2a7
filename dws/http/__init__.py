"""The HTTP interface of a cluster: static sites, uploads, apps and the dashboard.

Start with application.py, which routes the requests of every HTTP process. gateway.py and endpoint.py
implement the two kinds of process. The package `static` serves pages, and `sites` implements `_redirects`,
`_headers` and releases.
"""
