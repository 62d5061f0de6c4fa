package enrol

import (
	"context"

	"github.com/keycustodian/keycustodian/hsm"
)

// question is a row of a [Report]. It concerns an assumption of the drivers that no test has verified on hardware.
// The report is collected during an enrolment, which tests the key types that a device can restore from a backup.
// A [sample] is a temporary key in that device.
//
// Exactly one of testKey, fromReport and skipReason is set.
type question struct {
	blobKinds []string // selects the devices by their wrapped-key format; nil selects all
	text      string

	testKey    func(*sample, context.Context) error // runs with a new key of each type; a nil error means yes
	fromReport func(*Report) string                 // derives the answer from what the enrolment observed
	skipReason string                               // explains why the question is never tested
}

// These are the values of question.blobKinds.
var (
	cards           = []string{hsm.BlobSmartCardHSM}
	tokens          = []string{hsm.BlobPKCS11, hsm.BlobYubiHSM}
	hostDecryptable = []string{hsm.BlobSmartCardHSM, hsm.BlobPKCS11} // a host cannot decrypt a YubiHSM's wrapped keys
)

// questions lists what is unverified on physical devices. The report lists those that have a skipReason as
// not tried. The tests of each key run in this order.
//
// A card ends each response with a status word, a 2-byte result code. statusWordsOf lists the status words that one
// command received, and sawStatus searches those of all commands. A command is identified in hexadecimal by its
// ISO 7816 class, its instruction and sometimes a parameter: "00 20 81" is VERIFY for the user PIN.
var questions = []question{
	{text: "Does a key of each type work after it was wrapped, deleted and unwrapped?",
		fromReport: (*Report).restoreAnswer},
	{blobKinds: cards, text: "Does a new key's attestation arrive whole, and verify under the card's certificate?",
		testKey: (*sample).testAttestation},
	{blobKinds: cards, text: "Does the card report less free memory after it has made a key?",
		testKey: (*sample).testMemoryUse},
	{text: "Can a backup be tested while its key is in the device?", testKey: (*sample).testRestoreCopy},
	{text: "Does an AES key accept the longest input that the driver allows?", testKey: (*sample).testLongInput},
	{blobKinds: cards, text: "Does the card accept a long command as a chain of short ones?",
		testKey: (*sample).testChaining},
	{blobKinds: hostDecryptable, text: "Does the device load its key after a host has decrypted and encoded it again?",
		testKey: (*sample).testReencodedBlob},
	{blobKinds: hostDecryptable, text: "Is a damaged backup refused as damaged?", testKey: (*sample).testDamagedBlob},
	{blobKinds: tokens, text: "Does the driver find a weakness in the token or its keys?",
		fromReport: (*Report).weaknessAnswer},
	{blobKinds: cards, text: "Does the PIN alone take keys out?", fromReport: (*Report).exportAnswer},
	{blobKinds: cards, text: "How does the card report the state of its PIN?",
		fromReport: statusWordsOf("00 20 81 without data")},
	{blobKinds: cards, text: "How does the card report the state of its SO-PIN?",
		fromReport: statusWordsOf("00 20 88 without data")},
	{blobKinds: cards, text: "How does a blank card answer INITIALIZE?", fromReport: statusWordsOf("80 50")},
	{blobKinds: cards, text: "How does the card report the state of its DKEK?",
		fromReport: statusWordsOf("80 52 00 without data")},
	{blobKinds: cards, text: "How does the card answer when its own files are read?",
		fromReport: statusWordsOf("00 B1 2F")},
	{blobKinds: cards, text: "How does the card answer UNWRAP of a long key in file 2F10?",
		fromReport: statusWordsOf("80 74 without data")},
	{blobKinds: cards, text: "Did the card ask for a command again with another length (6Cxx)?",
		fromReport: sawStatus("6C")},
	{blobKinds: cards, text: "Did the card report full memory (6A84)?", fromReport: sawStatus("6A84")},
	{text: "How does the device report a wrong or blocked PIN or SO-PIN?",
		skipReason: "it costs tries, and can block the device"},
	{text: "Can the PINs be changed and unblocked?",
		skipReason: "a failure could leave the device with an unknown PIN"},
	{text: "Does the driver recover when the device is pulled or reset?",
		skipReason: "somebody has to pull the device"},
	{blobKinds: cards, text: "Is the card's certificate issued under the vendor's root?",
		skipReason: "the program does not have that root"},
	{blobKinds: cards, text: "Is a card recognised that has a transport PIN, public key authentication, " +
		"an agreed key domain, no DKEK shares, or a key whose use counter has run out?",
		skipReason: "only another program sets a card up in these ways"},
	{blobKinds: cards, text: "How does the card answer a used key number, another DKEK's backup or an empty CMAC?",
		skipReason: "the driver never sends these commands"},
	{blobKinds: cards, text: "Does a firmware update leave the card blank?",
		skipReason: "it needs the vendor's portal"},
	{blobKinds: cards, text: "Does the advice for polkit, scdaemon and a missing reader work?",
		skipReason: "it changes the configuration of the machine"},
}
