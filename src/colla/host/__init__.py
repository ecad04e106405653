"""What colla installs on its computer, and the programs there that it uses."""
