"""A call costs what it returns or changes, and not what else the node holds."""

import pytest

from bench import method_growth


def test_every_method_without_a_row_exists():
    assert method_growth.NOT_MEASURED.keys() | method_growth.WHOLE_STORE <= method_growth.list_methods().keys()


@pytest.mark.long
@pytest.mark.no_cover
async def test_the_work_of_each_method_follows_its_job():
    rows = await method_growth.measure_growth(runs=3)
    assert not {(row.what, row.who) for row in rows if row.met is False}
