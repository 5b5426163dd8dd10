"""Finds out where an unchanged program saves and how it resumes, without running it."""
