{
  "operator": "5726d79be5fcf48b703c67b10a3ca156f87d21b58b9b32c7bd3b88b54e16db4d",
  "signature": "3fxXerfpWfqxtQUzyWh3IeI09juT3PXnO08OTpmZhdOk2wJjQCwGV6VJnPyliUT1UmlS/9t7Jc0qdALeR6tXDw=="
}
