package soft

// The limits of the software device.
const (
	// DefaultSlots is the number of slots where Options.Slots is 0.
	DefaultSlots = MaxSlots
	// MaxSlots is the largest Options.Slots.
	MaxSlots = 1 << 20

	maxSerial        = 32       // bytes of Options.Serial
	maxInitLabel     = 32       // bytes of a device label
	maxTries         = 10       // user PIN tries
	defaultTries     = 3        // user PIN tries where InitOptions.Tries is 0
	soTries          = 15       // SO-PIN tries for the life of the device
	maxShares        = 255      // one byte in the card's commands
	maxSealed        = 16 << 10 // bytes of one sealed record
	chunkSize        = 32 << 10 // bytes of one chunk of texts: at least maxSealed, and less than 1 << 16
	maxSymmetric     = 1 << 20  // bytes of one Seal or CMAC
	cachedKeys       = 2048     // parsed private keys kept in memory
	compactThreshold = 1 << 20  // garbage bytes from which a file is rewritten
)
