package smartcard

import "time"

// Limits of the driver.
const (
	// DefaultBuffer is the longest command in bytes that the vendor's JCOP 3 takes.
	DefaultBuffer = 1232
	// ShortCommand and ShortAnswer are the longest command and answer, in bytes, of readers and
	// cards without extended lengths.
	ShortCommand = 261
	ShortAnswer  = 258

	maxSlots        = 255 // key references have one byte, and 0 is the card's own
	commandOverhead = 16  // upper limit for the bytes of a command around its data
	maxResponse     = 16384
	maxFile         = 8192 // bytes read of one file
	// Some readers carry 1,014 bytes and silently drop the rest. These pieces fit them.
	safeCommandSize  = 1014 // bytes of a command that can be split
	readChunkSize    = 1000 // bytes of a file or of random data in one answer
	minTruncatedList = 470  // a reader may have cut a list of objects of this many bytes or more
	maxSeal          = 2048 // bytes of Seal: one exchange for each 16
	maxCMAC          = 1024 // bytes of CMAC, in one exchange
	maxLabel         = 32   // bytes of a device label
	maxTries         = 10
	maxShares        = 255
	closeTimeout     = 3 * time.Second
	lastTry          = 1  // never spent by an automatic login
	maxZeros         = 16 // leading zeros that a card may leave out of an RSA result
	maxAttempts      = 8  // signatures to find a public key with
)

// readerHint is for errors that a reader may have caused: some readers drop long commands and
// answers, and the driver does not notice.
const readerHint = "if its reader has limits, name them in the device's URI (max-command, max-answer)"
