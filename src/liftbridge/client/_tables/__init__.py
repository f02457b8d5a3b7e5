"""`Client.table`, and the sources that read the rows of a table (`client/arrow`) from servers."""
