package smartcard

import "time"

// These are the limits of cards, readers and the driver. Sizes are in bytes.
const (
	// DefaultBuffer is the maximum command size of the vendor's cards on the JCOP 3 platform.
	DefaultBuffer = 1232
	// ShortCommand and ShortAnswer are the maximum command and response sizes of readers and cards that do not
	// support extended lengths.
	ShortCommand = 261
	ShortAnswer  = 258

	maxSlots        = 255 // a key reference is one byte, and 0 is the card's own key
	commandOverhead = 16  // upper bound on the size of a command without its payload
	maxResponse     = 16384
	maxFile         = 8192 // limits how much of a file is read

	// Some readers transfer 1,014 bytes and silently drop the rest. The next two sizes are safe for them.
	safeCommandSize  = 1014 // size limit for a command whose payload can be split
	readChunkSize    = 1000 // how much of a file or of random data is requested at a time
	minTruncatedList = 470  // a reader may have truncated an object list of at least this size

	maxSeal               = 2048 // input size of Seal, which sends one command for every 16 bytes
	maxCMAC               = 1024 // input size of CMAC, which sends a single command
	maxLabel              = 32   // size of a device label
	maxTries              = 10   // tries of the user PIN
	defaultTries          = 3    // tries of the user PIN if Initialise is not given a number
	maxShares             = 255
	closeTimeout          = 3 * time.Second
	reservedTries         = 1  // number of PIN tries that an automatic login leaves unused
	maxZeros              = 16 // leading zeros that a card may leave out of an RSA result
	maxRecoverySignatures = 8  // limits the signatures from which a public key is computed
)

// unknownCount stands for a number of tries, slots or bytes that the card does not report.
const unknownCount = -1

// readerHint is added to errors that a reader may have caused. Some readers drop long commands and responses in a
// way that the driver cannot detect.
const readerHint = "if its reader has limits, name them in the device's URI (max-command, max-answer)"
