"""Decides what a worker already has, and sends it the rest."""
