package smartcard_test

import (
	"bytes"
	"crypto"
	"crypto/sha256"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

const (
	pin   = "648219"
	soPIN = "3537363231383830"
)

// Instructions that the tests look for.
const (
	insVerify     = 0x20
	insChange     = 0x24
	insGenerate   = 0x46
	insInitialise = 0x50
	insSign       = 0x68
	insUnwrap     = 0x74
	insSelect     = 0xA4
	insResponse   = 0xC0
	insWrite      = 0xD7
)

func text(s string) *hsm.Secret { return hsm.NewSecret([]byte(s)) }

// dkek returns the DKEK of every card that ready prepares.
func dkek() *hsm.Secret {
	sum := sha256.Sum256([]byte("the DKEK of tests"))
	return hsm.NewSecret(sum[:])
}

// ready initialises a card for one share, imports it and logs in.
func ready(t testing.TB, card smartcard.Card, options smartcard.Options) *smartcard.Device {
	t.Helper()
	device := open(t, card, options)
	must(t, device.Initialise(t.Context(), hsm.InitOptions{Label: "test", SOPIN: text(soPIN), PIN: text(pin), Shares: 1}))
	must(t, device.Login(t.Context(), text(pin)))
	_, err := device.ImportShare(t.Context(), dkek())
	must(t, err)
	return device
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wants(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got %v, want %v", err, want)
	}
}

func keysOf(t testing.TB) *keyblob.Keys {
	t.Helper()
	keys, err := keyblob.NewKeys(dkek())
	must(t, err)
	t.Cleanup(keys.Wipe)
	return keys
}

func sign(t testing.TB, device hsm.Device, slot hsm.Slot) error {
	t.Helper()
	_, err := device.Sign(t.Context(), slot, make([]byte, 32), hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	return err
}

// counter counts the commands with an instruction, and fails if any command is longer than the
// buffer.
func (e *emulated) counter(t testing.TB, instruction byte, buffer int) *int {
	t.Helper()
	n := new(int)
	e.before = func(command []byte) ([]byte, error) {
		if len(command) > buffer {
			t.Errorf("a command of %d bytes, the buffer has %d", len(command), buffer)
		}
		if command[1] == instruction && !(instruction == insVerify && len(command) < 6) {
			*n++
		}
		return nil, nil
	}
	return n
}

// other sends a command as another program that uses the card.
func (e *emulated) other(t testing.TB, command []byte) {
	t.Helper()
	if answer := e.Card.Transmit(command); !bytes.HasSuffix(answer, []byte{0x90, 0}) {
		t.Fatalf("%X: %X", command, answer)
	}
}

// write replaces a file as another program, and remove deletes one.
func (e *emulated) write(t testing.TB, id int, content []byte) {
	t.Helper()
	data := cvc.Append([]byte{0x54, 2, 0, 0}, 0x53, content)
	e.other(t, append([]byte{0, insWrite, byte(id >> 8), byte(id), 0, byte(len(data) >> 8), byte(len(data))}, data...))
}

func (e *emulated) remove(t testing.TB, id int) {
	t.Helper()
	e.other(t, []byte{0, 0xE4, 2, 0, 2, byte(id >> 8), byte(id)})
}

func selectIt() []byte {
	return []byte("\x00\xA4\x04\x00\x0B\xE8\x2B\x06\x01\x04\x01\x81\xC3\x1F\x02\x01\x00")
}

func verifyPIN(pin string) []byte {
	return append([]byte{0, insVerify, 0, 0x81, byte(len(pin))}, pin...)
}
