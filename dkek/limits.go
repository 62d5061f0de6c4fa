package dkek

// MaxHolders is the largest number of holders of one sharing, and so of dealers.
const MaxHolders = 15

// Lengths in bytes. Longer input is refused before it is parsed.
const (
	saltSize     = 16
	subShareSize = Size + 1 + saltSize // y || x || salt

	maxSharingSize     = 16 << 10
	maxCiphertextSize  = 4 << 10 // hybrid encapsulation (1120) + MaxHolders sub-shares + tag (16), and room
	maxSealedShareSize = maxCiphertextSize + 512
	maxShareFileSize   = maxSharingSize + 4<<10
	maxPublicKeySize   = 4 << 10
)

// Plain shares for people: see [SplitPlain].
const (
	DefaultPlainShares    = 5
	DefaultPlainThreshold = 3
	maxPlainShares        = 255 // nonzero points of GF(2^8)
)
