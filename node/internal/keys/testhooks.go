package keys

// SampleAllEncryptionsForTest makes each encryption in this node's device count as 2^20.
func SampleAllEncryptionsForTest(k *Keys) { k.encryptions.samplesAll.Store(true) }
