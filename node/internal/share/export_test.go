package share

var ProposeHealth = (*Store).proposeHealth
