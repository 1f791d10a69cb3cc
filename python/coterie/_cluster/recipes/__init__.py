"""The recipes, built from keys and locks: objects, queues, services, mirrors, caches, barriers, database transactions."""
