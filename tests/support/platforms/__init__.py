"""Other computers: a virtual machine, an emulated arm64 computer, and Windows under Wine."""
