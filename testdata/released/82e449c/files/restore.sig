{
  "operator": "fd3b706893f6983afe038c8071a462c3fd4feb5fd534997d39bea6bfe7335335",
  "signature": "l5gebiH8D4Hw+xiV9dgQTTiDhKjSrSLiH/46qmR7CIo59ab/n5CbBHoy0W5af9SRpnXKHyg+fQPSvwmFguzNAA=="
}
