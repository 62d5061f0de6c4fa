package applet

// Limits and defaults of the card.
const (
	// DefaultMemory is the memory for keys and files in bytes, about that of a SmartCard-HSM.
	DefaultMemory = 76 << 10

	maxKeys         = 255  // a key number is one byte, and 0 is the device's own key
	maxCommand      = 1232 // bytes of one command: the buffer size of a card with the JCOP 3 operating system
	maxChain        = 4096 // data bytes of a chain of commands
	maxFile         = 4096 // bytes of one file
	maxRandom       = 1024 // bytes of one response to GET CHALLENGE
	maxAlgorithms   = 40   // algorithms in a key's list
	fileOverhead    = 16   // bytes of overhead per file
	defaultPINTries = 3
	maxPIN          = 16 // bytes of the user PIN
	soPINSize       = 8  // bytes of the SO-PIN
	defaultMajor    = 3  // the default firmware version is 3.5
	defaultMinor    = 5
)
