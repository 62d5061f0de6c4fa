{
  "operator": "d6267a8b0d7d39a9188cbbb9401615ff78e8fdbd023bf1acc8b2c4ac55c1ab0f",
  "signature": "FaO6ejs6zs4fvZh8ncBUusHJQhZFD9tgojYRteqqshK+AjGszf0fzqEahf5aUk6Ti1HQgikf+Iqsw1PVK7rfAg=="
}
