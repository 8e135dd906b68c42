"""The syncer process: it leads or stands by, and carries out the protocol's commands.

Read `service` first. Every syncer folds the tape (`follower`). The one that leads admits messages
and appends events (`leader_term`), and runs merges and other long work as jobs (`command_runner`).
"""
