"""Importing an access key from the files that other systems export."""

from io import BytesIO

import pytest

from dws.cli.tenancy.credential_files import read_credentials
from dws.errors import ConfigError

SECRET = "s3/cr+et;=="
FILES = [
    f"AWS_ACCESS_KEY_ID=ID1\nAWS_SECRET_ACCESS_KEY={SECRET}\nDWS_TOKEN=x\n",
    f"# old\nexport AWS_ACCESS_KEY_ID=\"ID1\"\nexport AWS_SECRET_ACCESS_KEY='{SECRET}'  # note",
    f"[default]\naws_access_key_id = ID1 \naws_secret_access_key = {SECRET}\nregion = eu\n",
    f"[minio]\ntype = s3\naccess_key_id = ID1\nsecret_access_key = {SECRET}\n",
    f"MINIO_ROOT_USER=ID1\nMINIO_ROOT_PASSWORD={SECRET}\n",
    f'{{"url":"http://h:9001","accessKey":"ID1","secretKey":"{SECRET}","api":"s3v4"}}',
    f'{{\n  "AccessKeyId": "ID1",\n  "SecretAccessKey": "{SECRET}"\n}}\n',
    f"Access key ID,Secret access key\nID1,{SECRET}\n",
    f'"Access key ID";"Secret access key"\n"ID1";"{SECRET}"\n\n',
    f"Our keys\n\nAccess key ID\tSecret access key\n\t\nID1\t{SECRET}\n",
    f"sep=,\nLink,Access key ID,Secret access key\nhttps://example.org,ID1,{SECRET}\n",
    f'accessKey\N{NO-BREAK SPACE}= "ID1";\nsecretKey = "{SECRET}";\n',
]


@pytest.mark.parametrize("text", FILES)
def test_credentials_are_found_in_any_encoding_and_line_ending(text: str) -> None:
    for encoding, line_end in (("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")):
        assert read_credentials(BytesIO(text.replace("\n", line_end).encode(encoding))) == ("ID1", SECRET)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "needs the lines"),
        (b"\xff\x00\x01", "line 1: this is not UTF-8 text"),
        (f"AWS_SECRET_ACCESS_KEY={SECRET}".encode(), "needs the lines"),
        ((FILES[2] + FILES[2].replace("ID1", "ID2")).encode(), "several access keys"),
        (FILES[0].replace(SECRET, "${S3_SECRET}").encode(), "placeholder"),
        (FILES[0].replace(SECRET, f'"{SECRET}').encode(), "has no secret"),
        (b" " * 60_000, "needs the lines"),
        (b"x" * 70_000, "too large"),
    ],
    ids=range(8),
)
def test_errors_name_the_cause_but_not_the_secret(data: bytes, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason) as error:
        read_credentials(BytesIO(data))
    assert SECRET not in str(error.value)
