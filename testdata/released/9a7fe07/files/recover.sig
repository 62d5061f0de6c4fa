{
  "operator": "344afd609147988f03f8a43d9210e4eacbcefaad67271a7eab9b555a98616ac8",
  "signature": "WsAVM3dbY+/PPniFNCY/PUGjANwEvO1utUXIMMNsZi2zVm9Cdr0Z0L1in8OBpaYlz03at2IqYZwdSp31CCznDg=="
}
