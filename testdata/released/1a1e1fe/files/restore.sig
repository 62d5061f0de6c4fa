{
  "operator": "2c7b44ea04c2710ab2b546963f5d198b363dbfd9be41521addd75158f311b8e3",
  "signature": "49rYxCRDKeqouWFPcKK/r3q24TxPeXg+Us/I7tWKI+CdfrsibwbmETJmGX5MsJhA6CVdXzRm3+XFfUzl3v0fBw=="
}
