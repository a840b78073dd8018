"""The API reference at `/docs` in a real browser. NETWORK."""

import pytest

from tests.console.page import assert_accessible, assert_fits
from tests.support.cluster import MASTER, ProcessCluster
from tests.support.tools import needs


@pytest.mark.slow
@needs("chromium")
def test_docs_page_fits_a_phone_and_is_accessible_in_light_and_in_dark(tmp_path, browser):
    with ProcessCluster(tmp_path, secondaries=0) as cluster, browser.new_page() as page:
        page.goto(f"{cluster.start_all().url(MASTER)}/docs")
        page.click("summary")
        for width, scheme in ((1440, "light"), (390, "dark")):
            assert_fits(page, width)
            assert_accessible(page, scheme)
        page.locator("details").evaluate_all("all => all.forEach(one => one.open = true)")
        assert_fits(page, 390)
