"""The fix of CPython's issue 113280, for the tests on Python releases that lack it.

If a server is killed between a client's `connect` and its TLS handshake, those releases leave the
new `SSLSocket` to its finalizer. The caller never receives that socket, so it cannot close it, and
the `ResourceWarning` would fail any test that kills a node. A filter for the warning would also
hide the sockets that our own code leaks.
"""

import ssl
from functools import wraps
from traceback import walk_tb


def close_socket_on_failure(wrap_socket):
    """Decorate `SSLContext.wrap_socket`, so that a failed call closes the socket that it made."""

    @wraps(wrap_socket)
    def wrap_or_close(context, sock, *arguments, **options):
        try:
            return wrap_socket(context, sock, *arguments, **options)
        except OSError as error:
            # The first frame is this one, whose `f_locals` would keep `error` in a reference cycle.
            for frame, _ in walk_tb(error.__traceback__.tb_next):
                for value in frame.f_locals.values():
                    if isinstance(value, ssl.SSLSocket) and value is not sock:
                        value.close()
            raise

    return wrap_or_close
