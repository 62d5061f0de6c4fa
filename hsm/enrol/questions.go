package enrol

import (
	"context"

	"github.com/keycustodian/keycustodian/hsm"
)

// question is something that the drivers assume and that no test has verified on hardware.
// It has one of the fields from ofKey on.
type question struct {
	devices []string // the kinds of blob of the devices that it is about; nil is all
	text    string

	ofKey   func(*sample, context.Context) error // is tried with a new key of each type; nil means yes
	ofRun   func(*Report) string                 // is answered by what the enrolment has seen
	skipped string                               // why it is never tried
}

var (
	cards        = []string{hsm.BlobSmartCardHSM}
	tokens       = []string{hsm.BlobPKCS11, hsm.BlobYubiHSM}
	knownFormats = []string{hsm.BlobSmartCardHSM, hsm.BlobPKCS11} // a host cannot read the blobs of a YubiHSM
)

// questions is also the list in docs/tasks/device-report.md. The tests of one key run in this order.
var questions = []question{
	{text: "Does a key of each type work after it was wrapped, deleted and unwrapped?", ofRun: (*Report).restores},
	{devices: cards, text: "Does a new key's attestation arrive whole, and verify under the card's certificate?",
		ofKey: (*sample).isAttested},
	{devices: cards, text: "Does the card report less free memory after it has made a key?", ofKey: (*sample).usesMemory},
	{text: "Can a backup be tested while its key is in the device?", ofKey: (*sample).restoresCopy},
	{text: "Does an AES key accept the longest input that the driver allows?", ofKey: (*sample).takesLongInput},
	{devices: cards, text: "Does the card accept a long command as a chain of short ones?", ofKey: (*sample).takesChain},
	{devices: knownFormats, text: "Does the device load its key after a host has decrypted and encoded it again?",
		ofKey: (*sample).loadsHostsBlob},
	{devices: knownFormats, text: "Is a damaged backup refused as damaged?", ofKey: (*sample).refusesDamage},
	{devices: tokens, text: "Does the driver find a weakness in the token or its keys?", ofRun: (*Report).isWeak},
	{devices: cards, text: "Does the PIN alone take keys out?", ofRun: (*Report).exports},
	{devices: cards, text: "How does the card report the state of its PIN?", ofRun: statuses("00 20 81 without data")},
	{devices: cards, text: "How does the card report the state of its SO-PIN?", ofRun: statuses("00 20 88 without data")},
	{devices: cards, text: "How does a blank card answer INITIALIZE?", ofRun: statuses("80 50")},
	{devices: cards, text: "How does the card report the state of its DKEK?", ofRun: statuses("80 52 00 without data")},
	{devices: cards, text: "How does the card answer when its own files are read?", ofRun: statuses("00 B1 2F")},
	{devices: cards, text: "How does the card answer UNWRAP of a long key in file 2F10?",
		ofRun: statuses("80 74 without data")},
	{devices: cards, text: "Did the card ask for a command again with another length (6Cxx)?", ofRun: sawStatus("6C")},
	{devices: cards, text: "Did the card report full memory (6A84)?", ofRun: sawStatus("6A84")},
	{text: "How does the device report a wrong or blocked PIN or SO-PIN?",
		skipped: "it costs tries, and can block the device"},
	{text: "Can the PINs be changed and unblocked?", skipped: "a failure could leave the device with an unknown PIN"},
	{text: "Does the driver recover when the device is pulled or reset?", skipped: "somebody has to pull the device"},
	{devices: cards, text: "Is the card's certificate issued under the vendor's root?",
		skipped: "the program does not have that root"},
	{devices: cards, text: "Is a card recognised that has a transport PIN, public key authentication, " +
		"an agreed key domain, no DKEK shares, or a key whose use counter has run out?",
		skipped: "only another program sets a card up in these ways"},
	{devices: cards, text: "How does the card answer a used key number, another DKEK's backup or an empty CMAC?",
		skipped: "the driver never sends these commands"},
	{devices: cards, text: "Does a firmware update leave the card blank?", skipped: "it needs the vendor's portal"},
	{devices: cards, text: "Does the advice for polkit, scdaemon and a missing reader work?",
		skipped: "it changes the configuration of the machine"},
}
