package applet

// The limits of the card.
const (
	// DefaultMemory is the memory for keys and files in bytes, about that of a SmartCard-HSM.
	DefaultMemory = 76 << 10

	maxKeys         = 255  // the number has one byte, and 0 is the device's own key
	maxCommand      = 1232 // bytes of one command: the buffer size of the vendor's JCOP 3
	maxChain        = 4096 // data bytes of a chain of commands
	maxFile         = 4096 // bytes of one file
	maxRandom       = 1024 // bytes of one answer to GET CHALLENGE
	maxAlgorithms   = 40   // algorithms in a key's list
	fileHeader      = 16   // what a file costs in addition to its content
	defaultPINTries = 3
	maxPIN          = 16
	defaultMajor    = 3
	defaultMinor    = 5
)
