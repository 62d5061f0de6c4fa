package dkek

// MaxHolders is the maximum number of holders in a sharing. The same limit applies to its dealers.
const MaxHolders = 15

// Sizes in bytes.
const (
	// A sub-share is encoded as y || x || salt. (x, y) is a point in Shamir's scheme, where y is as
	// long as the DKEK and x is one byte. The random salt goes into the sub-share's public hash.
	pointSize    = Size + 1 // y || x
	saltSize     = 16
	subShareSize = pointSize + saltSize

	// maxSharingSize limits an encoded [Sharing]. Like the limits below, it is enforced before the
	// input is parsed or decrypted.
	maxSharingSize = 16 << 10

	// maxCiphertextSize limits a share that is encrypted for another node ([SealedShare.Ciphertext]). It
	// leaves a margin above the largest valid ciphertext: a 1120-byte HPKE encapsulated key, MaxHolders
	// sub-shares and a 16-byte authentication tag.
	maxCiphertextSize = 4 << 10

	maxSealedShareSize = maxCiphertextSize + 512 // an encoded SealedShare: ciphertext and header
	maxShareFileSize   = maxSharingSize + 4<<10  // a ShareFile: sharing, encrypted share and framing
	maxPublicKeySize   = 4 << 10                 // PublicKey.Bytes
)

// Parameters of [SplitPlain], which splits a DKEK into standalone shares for people to keep.
const (
	DefaultPlainShares    = 5   // default number of shares
	DefaultPlainThreshold = 3   // default number of shares needed to reconstruct the DKEK
	maxPlainShares        = 255 // each share needs its own nonzero one-byte x coordinate
)
