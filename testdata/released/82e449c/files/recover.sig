{
  "operator": "fd3b706893f6983afe038c8071a462c3fd4feb5fd534997d39bea6bfe7335335",
  "signature": "UQonZs5lpczCN6nQNUYimnapU4DhZzw6u0ULuET27osCLIxzx9SJXkYdA1ILT3GIWs4lIRi2MbZKYJNH1op8DA=="
}
