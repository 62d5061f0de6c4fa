package keyblob

// These are the fixed sizes and the limits of the formats. They are in bytes unless the name says bits.
const (
	DKEKSize  = 32 // a DKEK, and each share of it
	KCVSize   = 8  // a key check value
	ShareFile = 64 // a .pbe file

	// MaxBlob is the maximum size of a key blob. RSA-4096 with its CRT values needs less than 2,000 bytes.
	MaxBlob = 4096
	// MaxFile is the maximum size of a wrapped-key [File], including its description and certificates.
	MaxFile = 16 << 10
	// MaxAlgorithms is the maximum length of a key's algorithm list.
	MaxAlgorithms = 64

	minRSABits = 1024
	maxRSABits = 4096
	macSize    = 16
	saltSize   = 8 // random bytes in front of a blob's plaintext
	maxOID     = 32
)
