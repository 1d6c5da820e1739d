"""The rules that span several components, for each kind of exchange with a peer. The engine routes its inputs here."""
