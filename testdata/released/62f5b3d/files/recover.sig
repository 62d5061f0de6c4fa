{
  "operator": "47d6eb27179ba9a6b754db41cdf6145ff2139a5f7b2a07e42c80720d5fa9c742",
  "signature": "y9109gd0tNvAUJ3/05AnwbKj0+qA6ap1cxZgXT97ZZVn0HCnkYSeL7bHYDuT93FwZEm3HKFzgl/Kvup2avzKAg=="
}
