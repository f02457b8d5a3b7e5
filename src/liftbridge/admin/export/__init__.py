"""Writes streams to Parquet, Arrow and CSV files."""
