{
  "operator": "9c85d9a0fe782ad2e586689097502beb6ff2f7fcee3fec769adc00650d9d756b",
  "signature": "qee//lw7NzmFWcNWl2WR+Y7kP12t16MJhZJLB/l1051ZWOuLfh3Zos064AvmVaWwyZJ9x23d3Xry1wwRe+srDQ=="
}
