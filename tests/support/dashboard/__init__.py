"""Real browsers for the dashboard and for the pages of the starter apps."""
