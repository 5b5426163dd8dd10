"""Finds differences between the sites of an unchanged program, and names them."""
