"""An fsspec file system, through which pandas, dask, xarray and others read and write `dws://` URLs.

    dws://127.0.0.1:5600/data/a.parquet    the page /data/a.parquet in the cluster of that balancer
    dws://data/a.parquet                   the same page in the cluster of the environment or the saved login

As in S3, a directory exists as long as it contains a page. Listings are never cached. fsspec imports this
package through an entry point, so the rest of dws does not depend on fsspec.
"""

from dws.filesystem.operations import DwsFileSystem, Info

__all__ = ["DwsFileSystem", "Info"]
