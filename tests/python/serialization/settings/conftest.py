import pytest

from support.serialization.settings_programs import RUNNERS


@pytest.fixture(params=RUNNERS)
def runner(request):
    """The way to run a function in a worker: as a job, or with joblib."""
    return request.param
