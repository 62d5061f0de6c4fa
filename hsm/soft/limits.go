package soft

// The limits of the software device.
const (
	// DefaultSlots is the number of slots if [Options.Slots] is zero.
	DefaultSlots = MaxSlots
	// MaxSlots is the maximum value of [Options.Slots].
	MaxSlots = 1 << 20

	maxSerial         = 32       // maximum length of Options.Serial in bytes
	maxInitLabel      = 32       // maximum length of the device's label in bytes
	maxTries          = 10       // maximum value of InitOptions.Tries
	defaultTries      = 3        // user PIN tries if InitOptions.Tries is zero
	soTriesLimit      = 15       // SO-PIN tries over the lifetime of the device
	maxShares         = 255      // the card's commands encode the number of shares in one byte
	maxSealedSize     = 16 << 10 // maximum size of a sealed record in bytes
	chunkSize         = 32 << 10 // size of a metadataArena chunk; must be at least maxSealedSize and fit in a uint16
	maxSymmetricInput = 1 << 20  // maximum input size of an AES or HMAC operation in bytes
	cacheCapacity     = 2048     // capacity of the cache of parsed private keys
	compactThreshold  = 1 << 20  // minimum bytes of garbage for a compaction
)
