"""Who may do what on NATS: key files, accounts and permissions."""
