"""Bucket names and endpoints of S3 stores of any maker."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decodiloco.errors import ConfigInvalid
from decodiloco.store.backends.s3_address import parse_endpoint, parse_s3_url


@pytest.mark.parametrize("bucket", ["my_bucket", "dotted.name", "a" * 200])
def test_some_names_are_buckets_but_no_hosts(bucket):
    assert parse_s3_url(f"s3://{bucket}/runs/") == (bucket, "runs")
    with pytest.raises(ConfigInvalid, match="cannot be part of a host name"):
        parse_endpoint("https://{bucket}.s3.test", bucket)


def test_the_endpoint_selects_the_addressing_style():
    assert parse_endpoint(None, "runs") == (None, "auto")
    assert parse_endpoint("https://s3.test", "runs") == ("https://s3.test", "path")
    assert parse_endpoint("https://{bucket}.s3.test", "runs") == ("https://s3.test", "virtual")


@pytest.mark.parametrize("host", ["{bucket}", "s3.{bucket}.test", "s3.test:port", "s3 test"])
def test_an_invalid_endpoint_is_refused(host):
    with pytest.raises(ConfigInvalid, match="use http://host:port"):
        parse_endpoint(f"https://{host}", "runs")


@given(st.lists(st.sampled_from(["{bucket}.", *"[]:@/.a1%_ \0\u2100"])).map("".join))
def test_any_text_is_parsed_or_refused(text):
    with suppress(ConfigInvalid):
        parse_s3_url(f"s3://{text}")
    with suppress(ConfigInvalid):
        parse_endpoint(f"http://{text}", "runs")
