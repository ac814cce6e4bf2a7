"""Use dask with two worker processes on the folder whose dws:// URL is the argument."""

import sys
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import dask
import dask.bag
import dask.dataframe as dd
import fsspec
import pandas
import xarray

FRAME = pandas.DataFrame({"key": [1, 2, 3] * 200, "value": range(600)})


def check(frame: dd.DataFrame) -> None:
    assert sorted(frame["value"].compute()) == list(FRAME["value"])


def main(url: str) -> None:
    fs, _ = fsspec.url_to_fs(url)
    frame = dd.from_pandas(FRAME, npartitions=6)

    frame.to_csv(f"{url}/parts/*.csv")
    check(dd.read_csv(f"{url}/parts/*.csv"))
    frame.to_csv(f"{url}/one.csv", single_file=True)
    check(dd.read_csv(f"{url}/one.csv", blocksize=2000))
    check(dd.read_csv(f"blockcache::{url}/one.csv"))
    frame.to_csv(f"{url}/one.csv.gz", single_file=True, compression="gzip")
    check(dd.read_csv(f"{url}/one.csv.gz", blocksize=None))
    assert dask.bag.read_text(f"{url}/one.csv.gz").count().compute() == len(FRAME) + 1

    frame.to_parquet(f"{url}/table", partition_on="key", write_metadata_file=True)
    check(dd.read_parquet(f"{url}/table"))
    frame.to_parquet(f"{url}/table", overwrite=True)
    check(dd.read_parquet(f"{url}/table", calculate_divisions=True))
    assert len(dd.read_parquet(f"{url}/table")) == len(FRAME)
    check(dd.read_parquet([fs.unstrip_protocol(name) for name in fs.glob(f"{url}/table/*")]))

    with fs.open(f"{url}/one.csv") as file:
        assert len(dask.delayed(pandas.read_csv)(file).compute()) == len(FRAME)

    FRAME.to_xarray().chunk(200).to_zarr(f"{url}/a.zarr")
    assert xarray.open_mfdataset(f"{url}/*.zarr", engine="zarr")["value"].sum() == FRAME["value"].sum()


if __name__ == "__main__":
    # One pool serves all computations, because a worker takes seconds to import the libraries.
    pool = ProcessPoolExecutor(2, get_context("spawn"))
    with pool, dask.config.set(scheduler="processes", pool=pool):
        main(sys.argv[1])
