users: {"*": rwd}
