"""Objects print themselves truthfully."""

import pytest
from programs import output_of

import coterie
from coterie import textbook


@pytest.mark.slow
def test_a_cluster_and_the_objects_of_its_client_show_their_state():
    with coterie.Cluster(2) as cluster, cluster.connect() as client:
        lock, election = client.lock("job"), client.election("boss")
        assert (lock.name, election.name) == ("job", "boss")
        assert ("not held" in repr(lock), "does not lead" in repr(election)) == (True, True)
        with lock, client.lease() as lease, client.watch("key", 1) as watch:
            lease.put("key", "value")
            assert f"token={lock.token}" in repr(lock)
            assert "not set" in repr(lock.lost)
            assert "1 keys" in repr(lease)
            assert f"from revision {watch.next_revision} on" in repr(watch)
        assert "no addresses" in repr(client.service("web"))
        assert all("of a cluster" in repr(part) for part in (client.kv, client.members, client.roles))
        assert "leader" in repr(cluster)
        cluster.kill(0)
        assert "0: stopped" in repr(cluster)
        assert "<td>stopped</td>" in cluster._repr_html_()


def test_a_member_says_its_address_until_it_is_closed(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, secret=b"s" * 32) as member:
        assert member.address in repr(member)
    assert repr(member) == "<Member 'a': closed>"


def test_the_textbooks_classes_say_their_size():
    assert "nodes=4" in repr(textbook.Ledger(list("abcd")))


@pytest.mark.slow
@pytest.mark.parametrize("shell", ["fish", "zsh"])
def test_the_completion_for_a_shell_names_commands_and_options(shell):
    script = output_of("-m", "coterie", "completion", shell)
    assert "restore" in script
    assert "data-dir" in script
