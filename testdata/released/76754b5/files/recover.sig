{
  "operator": "5726d79be5fcf48b703c67b10a3ca156f87d21b58b9b32c7bd3b88b54e16db4d",
  "signature": "QyVvb6zi7EtyW+HjqKBHv7+8PytdjTRgwbJhYOrlckFCIzwG7qKDV/l9+vcNjOaQWm40Da3vKaaSswx63qPbCA=="
}
