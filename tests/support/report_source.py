"""`replog`, after a line of output that says where this process imported it from.

Started by `tests.support.launching` in place of `replog`. It imports nothing else of the project,
so that it runs with the source of any release.
"""

import replog.__main__

PREFIX = "running the source in "


def main() -> None:
    print(f"{PREFIX}{replog.__path__[0]}", flush=True)  # noqa: T201
    replog.__main__.main()


if __name__ == "__main__":
    main()
