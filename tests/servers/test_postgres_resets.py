"""A reset gives a PostgreSQL database the rows that it had, or refuses it before a run can change them."""

import itertools

import psycopg
import pytest
from database_servers import Postgres

import coterie
from support.actors.simulation import calm, without_actors

pytestmark = pytest.mark.usefixtures("nothing_is_saved")

LOG = """
    CREATE TABLE log (id serial, text text);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN INSERT INTO log (text) VALUES (TG_OP); RETURN coalesce(NEW, OLD); END';
"""
ITEMS = "CREATE TABLE items (n int PRIMARY KEY); INSERT INTO items VALUES (1), (2);"
CHANGE = "DELETE FROM items WHERE n = 1; INSERT INTO items VALUES (3)"
# Each case has a schema, and what a run does.
TRIGGERS = {
    f"{mode} trigger on {event}": (
        f"""{LOG} {ITEMS} CREATE TRIGGER note AFTER {event} ON items FOR EACH ROW EXECUTE FUNCTION note();
        CREATE TRIGGER emptied AFTER TRUNCATE ON items EXECUTE FUNCTION note();
        ALTER TABLE items {mode} TRIGGER note""",
        f"{CHANGE}; TRUNCATE items; INSERT INTO items VALUES (4)",
    )
    for mode in ("ENABLE", "ENABLE ALWAYS", "ENABLE REPLICA", "DISABLE")
    for event in ("INSERT", "DELETE")
}
CASES = TRIGGERS | {
    "rules": (
        f"""{LOG} {ITEMS} CREATE RULE keep AS ON DELETE TO items DO INSTEAD NOTHING;
        ALTER TABLE items ENABLE ALWAYS RULE keep""",
        CHANGE,
    ),
    "a cycle of foreign keys": (
        """CREATE TABLE hens (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, egg int, name text, tags json[],
            twice int GENERATED ALWAYS AS (2 * id) STORED);
        CREATE TABLE eggs (id int PRIMARY KEY, hen int NOT NULL REFERENCES hens ON DELETE RESTRICT);
        ALTER TABLE hens ADD FOREIGN KEY (egg) REFERENCES eggs;
        INSERT INTO hens (name, tags) VALUES (E'100% \\\\ "it''s"\\n', ARRAY['{"a": 1}'::json]);
        INSERT INTO eggs VALUES (1, 1); UPDATE hens SET egg = 1""",
        "INSERT INTO hens (egg) VALUES (1); INSERT INTO eggs VALUES (2, 2)",
    ),
    "deferred constraints": (
        f"""{LOG} {ITEMS} CREATE TABLE parts (item int REFERENCES items DEFERRABLE INITIALLY DEFERRED);
        INSERT INTO parts VALUES (2);
        CREATE CONSTRAINT TRIGGER note AFTER INSERT ON parts DEFERRABLE FOR EACH ROW EXECUTE FUNCTION note()""",
        CHANGE,
    ),
    "partitions": (
        f"""{LOG} CREATE TABLE items (n int PRIMARY KEY) PARTITION BY RANGE (n);
        CREATE TABLE low PARTITION OF items FOR VALUES FROM (0) TO (10);
        CREATE TABLE parts (item int REFERENCES items ON DELETE CASCADE) PARTITION BY LIST (item);
        CREATE TABLE all_parts PARTITION OF parts DEFAULT;
        CREATE TRIGGER note BEFORE INSERT ON items FOR EACH ROW EXECUTE FUNCTION note();
        INSERT INTO items VALUES (1), (2); INSERT INTO parts VALUES (2)""",
        CHANGE,
    ),
    "schemas and inheritance": (
        f"""{ITEMS} CREATE SCHEMA "My %s"; CREATE TABLE "My %s"."Heirs" (ratio float8) INHERITS (items);
        INSERT INTO "My %s"."Heirs" VALUES (1, 0.1::float8 + 0.2::float8); CREATE TABLE bare ()""",
        f"{CHANGE}; INSERT INTO bare DEFAULT VALUES",
    ),
    "row-level security": (
        f"""{ITEMS} ALTER TABLE items ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY odd ON items USING (n % 2 = 1)""",
        CHANGE,
    ),
    "a materialized view": (
        f"{ITEMS} CREATE MATERIALIZED VIEW total AS SELECT sum(n) FROM items",
        f"{CHANGE}; REFRESH MATERIALIZED VIEW total",
    ),
    "new tables": (ITEMS, "CREATE TABLE scratch (n serial) PARTITION BY LIST (n)"),
}
numbers = itertools.count()


class Database:
    def __init__(self, server, schema):
        self._address = f"host=127.0.0.1 port={server.port} dbname=shop{next(numbers)}"
        with psycopg.connect(server.address, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {self._address.rpartition('=')[2]} OWNER owner")
        grants = [
            f"ALTER DEFAULT PRIVILEGES GRANT ALL ON {kind} TO guest"
            for kind in ("TABLES", "SEQUENCES", "SCHEMAS")
        ]
        self.run("; ".join([*grants, schema]))

    def url(self, user="owner"):
        return f"{self._address} user={user}"

    def run(self, sql, user="owner"):
        with psycopg.connect(self.url(user)) as connection:
            connection.execute(sql)

    def contents(self):
        with psycopg.connect(self.url("test")) as connection:
            relations = connection.execute(
                "SELECT oid::regclass::text, relforcerowsecurity FROM pg_class "
                "WHERE relowner = 'owner'::regrole AND relkind IN ('r', 'p', 'm', 'S') ORDER BY 1"
            ).fetchall()
            queries = [
                f"SELECT {'last_value, is_called' if '_seq' in name else '*'} FROM {name}"
                for name, _ in relations
            ]
            queries += [
                "SELECT oid, tgenabled FROM pg_trigger",
                "SELECT oid, ev_enabled FROM pg_rewrite",
            ]
            return relations, [sorted(map(repr, connection.execute(query))) for query in queries]

    def test(self, change, user):
        before = self.contents()

        @calm
        def test(world):
            world.reset_database(self.url(user))
            world.start(self.run, change)
            world.run()

        try:
            test()
        finally:
            assert self.contents() == before


@pytest.fixture(scope="module")
def server():
    with Postgres() as server:
        with server.connect() as connection:
            connection.execute("CREATE USER owner; CREATE USER guest; CREATE USER stranger")
        yield server


@pytest.mark.parametrize("name", CASES)
def test_a_superuser_and_the_owner_restore_everything_and_another_user_does_no_harm(server, name):
    schema, change = CASES[name]
    database = Database(server, schema)
    database.test(change, "test")
    database.test(change, "owner")
    needs_owner = name in ("rules", "deferred constraints", "partitions", "row-level security") or (
        name in TRIGGERS and "REPLICA" not in name and "DISABLE" not in name
    )
    if needs_owner:
        with pytest.raises(coterie.ConfigError, match="Connect as the owner"):
            database.test(change, "guest")
    elif name not in ("new tables", "a materialized view"):  # only the owner can make these changes
        database.test(change, "guest")


def test_a_harmless_trigger_needs_no_owner(server):
    schema = f"""{ITEMS} CREATE FUNCTION accept() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
        CREATE TRIGGER accept BEFORE INSERT OR UPDATE ON items FOR EACH ROW EXECUTE FUNCTION accept()"""
    Database(server, schema).test(CHANGE, "guest")


@pytest.mark.parametrize(
    ("setting", "user"),
    [
        ("", "stranger"),
        ("", "nobody"),
        ("", "owner options='-c default_transaction_read_only=on'"),
        ("GRANT SELECT ON items TO stranger", "stranger"),
        ("REVOKE DELETE ON items FROM guest", "guest"),
        ("CREATE SEQUENCE id_seq; REVOKE UPDATE ON id_seq FROM guest", "guest"),
        ("ALTER TABLE items ADD CHECK (n > 1) NOT VALID", "test"),
    ],
)
def test_a_database_that_cannot_be_reset_is_refused_before_it_changes(server, setting, user):
    with pytest.raises(coterie.ConfigError, match="cannot be reset"):
        Database(server, ITEMS + setting).test(CHANGE, user)


def test_a_dropped_table_is_named_and_the_others_are_restored(server):
    database = Database(server, ITEMS)
    before = database.contents()
    database.run("CREATE TABLE doomed (n int)")

    @without_actors
    def test(world):
        world.reset_database(database.url())
        database.run(f"{CHANGE}; DROP TABLE IF EXISTS doomed")

    with pytest.raises(coterie.ConfigError, match=r"dropped or renamed public\.doomed"):
        test()
    assert database.contents() == before


@pytest.mark.parametrize("error", [AssertionError, KeyboardInterrupt])
def test_a_test_that_ends_in_a_transaction_leaves_no_rows(server, error):
    database = Database(server, ITEMS)
    before = database.contents()
    with psycopg.connect(database.url()) as connection:

        @without_actors
        def test(world):
            world.reset_database(database.url())
            database.run(CHANGE)
            connection.execute("DELETE FROM items")
            raise error

        with pytest.raises(error):
            test()
    assert database.contents() == before


def test_a_reset_outlasts_the_end_of_its_session(server):
    database = Database(server, ITEMS)
    end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'guest'"
    before = database.contents()

    @without_actors
    def test(world):
        world.reset_database(database.url("guest"))
        database.run(f"{CHANGE}; {end}", "test")

    test()
    assert database.contents() == before


def test_an_interrupted_reset_is_completed(server):
    monkeypatch = pytest.MonkeyPatch()
    database = Database(server, ITEMS)
    before = database.contents()

    def interrupt(*_):
        monkeypatch.undo()
        raise KeyboardInterrupt

    @without_actors
    def test(world):
        world.reset_database(database.url())
        database.run(CHANGE)
        monkeypatch.setattr(psycopg.Copy, "write", interrupt)

    with pytest.raises(KeyboardInterrupt):
        test()
    assert database.contents() == before


def test_a_view_that_cannot_get_its_old_rows_is_named(server):
    database = Database(
        server, f"{ITEMS} CREATE MATERIALIZED VIEW total AS SELECT sum(n) FROM items; {CHANGE}"
    )

    @without_actors
    def test(world):
        world.reset_database(database.url())
        database.run("REFRESH MATERIALIZED VIEW total")

    with pytest.raises(coterie.ConfigError, match=r"public\.total, which was out of date"):
        test()
