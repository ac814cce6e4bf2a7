"""Write a table to a cluster as Parquet, and read a part of it back, with pandas and a dws:// URL.

pip install ".[fsspec]" pandas pyarrow
DWS_BALANCER=tcp://127.0.0.1:5600 python examples/parquet_with_pandas.py

If the cluster requires a key, set DWS_KEY too.
"""

import pandas as pd

URL = "dws://reports/sales.parquet"

sales = pd.DataFrame({"city": ["Oslo", "Lima", "Oslo"], "item": ["tea", "tea", "jam"], "euros": [3, 4, 5]})
sales.to_parquet(URL)

# Of a large file, only these columns would be downloaded.
revenue = pd.read_parquet(URL, columns=["city", "euros"]).groupby("city")["euros"].sum()
print(revenue.to_dict())
