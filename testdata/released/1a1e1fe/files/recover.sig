{
  "operator": "2c7b44ea04c2710ab2b546963f5d198b363dbfd9be41521addd75158f311b8e3",
  "signature": "Jm4DKkVE02+06ACNVqtBaCwvm6vLk+VJ1ctVKoG0+7AXcB3LNYgo2Mio/PXqj7OY7kQLyr4vJxnewF4uIa6WAQ=="
}
