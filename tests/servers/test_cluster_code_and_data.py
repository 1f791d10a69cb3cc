"""Workers compute with the client's code, globals and data, or the client is told why they cannot."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from cluster_servers import DaskServer

import coterie
import coterie.array as da
from coterie._distributed.clusters import Cluster
from coterie._distributed.engines import open_engine
from support.programs import read_program

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(120)]

MODULE = read_program(__file__, "tuned.py")

SCRIPT = read_program(__file__, "edit_and_reload_module.py")


def run_script(directory: Path, engine: str) -> None:
    (directory / "tuned.py").write_text(MODULE)
    (directory / "main.py").write_text(SCRIPT)
    subprocess.run([sys.executable, directory / "main.py", engine], check=True, timeout=100)


def test_workers_have_the_code_and_globals_of_the_scripts_modules(
    cluster_address: str, tmp_path: Path
) -> None:
    run_script(tmp_path, cluster_address)


def test_a_worker_that_has_opened_a_cluster_itself_still_gets_the_globals(tmp_path: Path) -> None:
    with DaskServer(1) as server, coterie.Pool(engine=server.address) as pool:
        pool.apply(lambda address: open_engine(address).address, [server.address])
        run_script(tmp_path, server.address)


@pytest.mark.parametrize(
    "setting", [{"initializer": int}, {"seed": 0}, {"resources": {"GPU": 1}}, {"settings": []}]
)
def test_a_graph_refuses_a_pool_whose_options_it_would_lack(
    dask_address: str, setting: dict[str, object]
) -> None:
    with coterie.Pool(1, engine=dask_address, **setting) as pool:  # type: ignore[arg-type]
        with pytest.raises(coterie.ConfigError, match=f"{next(iter(setting))}="), coterie.use_engine(pool):
            pass
        with pytest.raises(coterie.ConfigError, match=f"{next(iter(setting))}="):
            da.ones(300_000).sum().compute(engine=pool)


@pytest.mark.alone
def test_data_that_ray_has_lost_are_to_be_persisted_again(ray_address: str) -> None:
    import ray  # noqa: PLC0415 - it is optional

    cluster = open_engine(ray_address)
    assert isinstance(cluster, Cluster)
    error = cluster.translated(ray.exceptions.ObjectLostError("00", None, ""))
    assert isinstance(error, coterie.WorkerDiedError)
    assert "persist them again" in str(error)


def test_data_that_dask_has_lost_are_to_be_persisted_again(tmp_path: Path) -> None:
    import distributed  # noqa: PLC0415 - it loads slowly

    with DaskServer(0) as server:
        # This worker imports the script's modules from their files.
        server.add_worker(before=f"import sys; sys.path.append({str(tmp_path)!r})")
        run_script(tmp_path, server.address)
        persisted = da.ones((1000, 1000), chunks=250).persist(engine=server.address)
        with distributed.Client(server.address.replace("dask:", "tcp:"), set_as_default=False) as client:
            client.restart(wait_for_workers=False)
        with pytest.raises(coterie.UnavailableError, match="persist them again"):
            persisted.sum().compute()
        open_engine(server.address).close()  # type: ignore[attr-defined]
        with pytest.raises(coterie.UnavailableError, match="persist them again"):
            persisted.sum().compute(engine=None)
