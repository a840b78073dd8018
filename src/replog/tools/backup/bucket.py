"""The objects under one prefix of an S3 bucket. This is the only module that uses botocore."""

from __future__ import annotations

import os
import re
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from hashlib import md5
from threading import Timer
from typing import Final, Protocol, TypedDict, cast

import botocore.session
from botocore.config import Config
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    HTTPClientError,
    IncompleteReadError,
    NoCredentialsError,
)
from botocore.exceptions import ConnectionError as ConnectError
from botocore.response import StreamingBody
from urllib3.exceptions import HTTPError

from replog.common.text import mask_url_credentials
from replog.core.errors import ArchivedObjectError, BucketError

RETRY_FOR_S: Final = 90.0
"""How long a failed request is repeated. botocore's own attempts can end within a second."""

BACKOFF_S_MAX: Final = 8.0

_TEMPORARY_STATUSES: Final = frozenset({408, 429, 500, 502, 503, 504, 509})
_TEMPORARY_CODE: Final = re.compile(
    "Throttl|SlowDown|TooManyRequests|(Limit|Throughput)Exceeded"
    "|RequestTimeout|PriorRequestNotComplete|TransactionInProgress"
)
"""Occurs in the error codes that botocore retries with any status, such as 400."""

_REDIRECT_STATUSES: Final = frozenset({301, 302, 307})
_REGION_HEADER: Final = "x-amz-bucket-region"

_LISTING_FIELDS: Final = ("Name", "IsTruncated", "KeyCount", "Contents")
"""Even an empty listing has one of these. botocore accepts any XML or an empty body as one."""

CONNECT_TIMEOUT_S: Final = 5.0
READ_TIMEOUT_S: Final = 20.0

UPLOAD_TIMEOUT_S_BY_BYTES_MIN: Final = {0: 20.0, 200_000: 100.0, 1_000_000: 600.0}
"""How long an upload may be silent. Socket buffers and gateways can take a whole object at once,
and the response then comes only when they have passed it on."""

UPLOAD_WARNING_AFTER_S: Final = 30.0
"""A hung upload looks like a buffered one, so it is reported long before it is given up."""


def _config(connect_timeout_s: float, read_timeout_s: float) -> Config:
    """Each timeout limits one wait. The first also applies while a request's body is sent."""
    return Config(
        # Many providers reject the SDK's default checksums. Content-MD5 protects uploads instead,
        # and makes it unnecessary to hash them a second time for the signature.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
        s3={"payload_signing_enabled": False},
        connect_timeout=connect_timeout_s,
        read_timeout=read_timeout_s,
    )


class _BrokenDownloadError(OSError):
    """A response's body stalled or ended early. botocore does not retry this."""


class _Object(TypedDict):
    Key: str
    Size: int


class _Listing(TypedDict, total=False):
    Contents: list[_Object]
    IsTruncated: bool
    NextContinuationToken: str


class _HttpResponse(Protocol):
    status_code: int
    headers: Mapping[str, str]


class _S3Client(Protocol):
    """The methods that botocore generates at run time, and that its type stubs therefore lack."""

    def put_object(self, **parameters: str | bytes) -> object: ...
    def get_object(self, **parameters: str) -> Mapping[str, StreamingBody]: ...
    def delete_object(self, **parameters: str) -> object: ...
    def list_objects_v2(self, **parameters: str) -> _Listing: ...


class Bucket:
    """Keys are relative to the prefix. The methods are thread-safe, and raise `BucketError`.

    Attributes:
        on_retry: receives the first error of a request that is repeated.
        on_slow_upload: receives a warning, on another thread, while a long upload continues.
    """

    def __init__(self, url: str) -> None:
        """Use `s3://BUCKET/PREFIX` with the credentials, region and endpoint of the environment."""
        self.url = url
        self._name, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = prefix and f"{prefix}/"
        region = os.environ.get("AWS_REGION") or None  # botocore reads only AWS_DEFAULT_REGION.
        with self._translated_errors("use", ""):
            session = botocore.session.get_session()
            self._attempts_max: int | None = session.get_config_variable("max_attempts")

            def create_client(config: Config) -> _S3Client:
                client = session.create_client("s3", region_name=region, config=config)
                client.meta.events.register("needs-retry.s3.HeadBucket", _end_region_lookup)
                return cast("_S3Client", client)

            self._client = create_client(_config(CONNECT_TIMEOUT_S, READ_TIMEOUT_S))
            # botocore's own attempts would hide a failed upload for several timeouts.
            attempts = Config(retries={"total_max_attempts": self._attempts_max or 1})
            self._upload_clients = {
                bytes_min: create_client(_config(timeout_s, timeout_s).merge(attempts))
                for bytes_min, timeout_s in UPLOAD_TIMEOUT_S_BY_BYTES_MIN.items()
            }
        self._has_responded = False
        self.on_retry: Callable[[BucketError], None] = lambda _: None
        self.on_slow_upload: Callable[[str], None] = lambda _: None

    def put(self, key: str, data: bytes) -> None:
        digest = b64encode(md5(data, usedforsecurity=False).digest()).decode()
        clients = self._upload_clients
        client = clients[max(bytes_min for bytes_min in clients if bytes_min <= len(data))]
        upload = partial(client.put_object, Body=data, ContentMD5=digest, **self._locate(key))
        warning = (
            f"the upload of {self.url}/{key} is stalled or slow: it has not finished after "
            f"{UPLOAD_WARNING_AFTER_S:g} seconds"
        )
        timer = Timer(UPLOAD_WARNING_AFTER_S, self.on_slow_upload, [warning])
        timer.daemon = True
        try:
            timer.start()
            self._request("write", key, upload)
        finally:
            timer.cancel()

    def get(self, key: str, part: range | None = None) -> bytes | None:
        """Return an object or a non-empty range of its bytes, or None if it does not exist."""
        options = {} if part is None else {"Range": f"bytes={part.start}-{part.stop - 1}"}

        def download() -> bytes | None:
            try:
                body = self._client.get_object(**self._locate(key), **options)["Body"]
            except ClientError as error:
                if error.response.get("Error", {}).get("Code") != "NoSuchKey":
                    raise
                return None
            try:
                return body.read()
            except (HTTPClientError, IncompleteReadError, HTTPError) as error:
                raise _BrokenDownloadError(f"the download broke off: {error}") from error

        return self._request("read", key, download)

    def delete(self, key: str) -> None:
        self._request("delete", key, partial(self._client.delete_object, **self._locate(key)))

    def sizes(self, prefix: str, after: str = "") -> Iterator[tuple[str, int]]:
        """Yield the key and size of the objects under `prefix` that follow `after`, in order."""
        options = {"Bucket": self._name, "Prefix": self._prefix + prefix}
        position = {"StartAfter": self._prefix + after} if after else {}
        while True:
            list_page = partial(self._client.list_objects_v2, **options, **position)
            page = self._request("list", prefix, list_page)
            if page.keys().isdisjoint(_LISTING_FIELDS):
                # A server that answers 200 to everything would seem to store every upload.
                cause = "the response is not from an S3 server; check AWS_ENDPOINT_URL"
                raise BucketError(f"cannot list {self.url}: {cause}")
            for item in page.get("Contents", ()):
                yield item["Key"].removeprefix(self._prefix), item["Size"]
            if not (token := page.get("NextContinuationToken")):
                if page.get("IsTruncated"):
                    cause = "the server has truncated the listing, and sent no continuation token"
                    raise BucketError(f"cannot list {self.url}: {cause}")
                return
            position = {"ContinuationToken": token}

    def _locate(self, key: str) -> dict[str, str]:
        return {"Bucket": self._name, "Key": self._prefix + key}

    def _request[T](self, verb: str, key: str, send: Callable[[], T]) -> T:
        """Call `send`, and repeat it during a short outage."""
        failures: list[float] = []
        while True:
            try:
                with self._translated_errors(verb, key):
                    result = send()
            except BucketError as error:
                failures.append(time.monotonic())
                if not self._may_retry(error.__cause__, len(failures), failures[-1] - failures[0]):
                    raise
                if len(failures) == 1:
                    self.on_retry(error)
                time.sleep(min(2 ** len(failures) / 8, BACKOFF_S_MAX))
            else:
                self._has_responded = True
                return result

    def _may_retry(self, cause: BaseException | None, attempts: int, elapsed_s: float) -> bool:
        if self._attempts_max is not None:  # The user's limit applies, and botocore has reached it.
            return isinstance(cause, _BrokenDownloadError) and attempts < self._attempts_max
        if elapsed_s >= RETRY_FOR_S:
            return False
        if isinstance(cause, ClientError):
            status = cause.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
            code = cause.response.get("Error", {}).get("Code") or ""
            return status in _TEMPORARY_STATUSES or bool(_TEMPORARY_CODE.search(code))
        if isinstance(cause, ConnectError | HTTPClientError):
            return self._has_responded  # Otherwise the endpoint is probably wrong.
        return isinstance(cause, _BrokenDownloadError)

    @contextmanager
    def _translated_errors(self, verb: str, key: str) -> Iterator[None]:
        context = f"cannot {verb} {self.url}/{key}".rstrip("/")
        try:
            yield
        except ClientError as error:
            details = error.response.get("Error", {})
            status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
            cause = f"{details.get('Code')} (HTTP {status}): {details.get('Message')}"
            if details.get("Code") == "InvalidObjectState":
                raise ArchivedObjectError(f"{context}, which is archived: {cause}") from error
            if advice := _advise_on_region(error):
                cause = f"{details.get('Code')} (HTTP {status}): {advice}"
            raise BucketError(f"{context}: {cause}") from error
        except NoCredentialsError as error:
            advice = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
            raise BucketError(f"{context}: there are no credentials; {advice}") from error
        except (BotoCoreError, HTTPError, OSError, ValueError, RuntimeError) as error:
            # botocore raises a RuntimeError if credentials have expired and cannot be renewed.
            cause = _describe_without_secrets(error)
            if "CERTIFICATE_VERIFY_FAILED" in cause:
                cause += "; if the server has a private CA, name its file in AWS_CA_BUNDLE"
            raise BucketError(f"{context}: {cause}") from error


def _end_region_lookup(response: tuple[_HttpResponse, object] | None, **_: object) -> None:
    """Fail botocore's request for a bucket's region if the answer is a redirect that names none.

    botocore would otherwise ask again, until it reaches Python's recursion limit.
    """
    if response is None:
        return
    answer, _parsed = response
    if answer.status_code in _REDIRECT_STATUSES and _REGION_HEADER not in answer.headers:
        raise ClientError({"ResponseMetadata": {"HTTPHeaders": {}}}, "HeadBucket")  # type: ignore[typeddict-item]


def _advise_on_region(error: ClientError) -> str | None:
    """Return what to do if the request went to the wrong region, or None for any other error.

    botocore follows such a response once, but does not leave an endpoint that the user has set.
    """
    details = error.response.get("Error", {})
    metadata = error.response.get("ResponseMetadata", {})
    is_redirect = metadata.get("HTTPStatusCode") in _REDIRECT_STATUSES
    code = details.get("Code")
    message = details.get("Message") or ""
    # A malformed access key gets this code too, and that response may also name the region.
    is_signed_for_another_region = code == "AuthorizationHeaderMalformed" and "region" in message
    is_opt_in_region = code == "IllegalLocationConstraintException"
    if not (is_redirect or is_signed_for_another_region or is_opt_in_region):
        return None
    region = metadata.get("HTTPHeaders", {}).get(_REGION_HEADER) or details.get("Region")
    if region:
        return (
            f"the bucket is in the region {region}; set AWS_REGION={region}, and if you have set "
            "AWS_ENDPOINT_URL, change it to that region's endpoint"
        )
    if is_redirect:
        return "the server redirects the request; check AWS_REGION and AWS_ENDPOINT_URL"
    return None


def _describe_without_secrets(error: Exception) -> str:
    """Return the text of a library's error, which may quote the endpoint or a signed header."""
    if "Invalid header value" in str(error):
        return "the AWS credentials or the region contain a line break"
    return " ".join(map(mask_url_credentials, str(error).split(" ")))
