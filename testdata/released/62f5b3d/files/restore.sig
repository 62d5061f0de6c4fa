{
  "operator": "47d6eb27179ba9a6b754db41cdf6145ff2139a5f7b2a07e42c80720d5fa9c742",
  "signature": "YPnv/EdGnO+kb/fkW8Uqa/0x2+NIF0q3omLyViJkpIKQO0Z6MoLurmOwHX24naFoSogUMCuQhu5JcbRjH4SlDw=="
}
