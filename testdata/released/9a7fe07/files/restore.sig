{
  "operator": "344afd609147988f03f8a43d9210e4eacbcefaad67271a7eab9b555a98616ac8",
  "signature": "0TqqZXHfL8anCGitkf7KUifkbLghHv7I6met3yVmMN1rifk/uW5tWq9vikes9nCGwFsR/NSRoCqlzvS34/LFDg=="
}
