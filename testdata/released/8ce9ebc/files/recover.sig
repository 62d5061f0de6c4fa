{
  "operator": "9c85d9a0fe782ad2e586689097502beb6ff2f7fcee3fec769adc00650d9d756b",
  "signature": "ZGu/ahkcjO7dKqPLhdOnft7tH0AUjk/3qDCi0eTH4CteEJSPlMeXElzh3N0Jo/efS1e/UHlF/FxBT/tyix+RCQ=="
}
