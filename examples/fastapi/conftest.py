pytest_plugins = ["sched_client.pytest_plugin"]
