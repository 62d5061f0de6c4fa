package smartcard_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"errors"
	"math/big"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// The driver accepts the different forms in which cards give the same answer.
func TestOtherAnswers(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)

	// The card names the right length, and the driver asks again with it.
	asked := 0
	card.before = func(command []byte) ([]byte, error) {
		if command[1] != 0x52 {
			return nil, nil
		}
		if asked++; command[len(command)-1] != 10 {
			return []byte{0x6C, 10}, nil
		}
		return nil, nil
	}
	if status, err := device.DKEK(t.Context()); err != nil || status.Shares != 1 || asked != 2 {
		t.Errorf("%+v, %v, asked %d times", status, err, asked)
	}

	// The whole point instead of its X coordinate.
	peer, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	point, err := peer.PublicKey.Bytes()
	must(t, err)
	card.before = nil
	short, err := device.ECDH(t.Context(), 1, point)
	must(t, err)
	card.before = func(command []byte) ([]byte, error) {
		if command[1] != 0x62 {
			return nil, nil
		}
		answer := card.Card.Transmit(command)
		return append(append(answer[:33], make([]byte, 32)...), 0x90, 0), nil
	}
	if long, err := device.ECDH(t.Context(), 1, point); err != nil || !long.Equal(short) {
		t.Errorf("another secret, %v", err)
	}
	// Malformed answers are refused.
	for _, answer := range [][]byte{{0x90, 0}, append(bytes.Repeat([]byte{3}, 33), 0x90, 0), append(bytes.Repeat([]byte{4}, 40), 0x90, 0)} {
		card.before = func(command []byte) ([]byte, error) {
			if command[1] != 0x62 {
				return nil, nil
			}
			return bytes.Clone(answer), nil
		}
		_, err := device.ECDH(t.Context(), 1, point)
		wants(t, err, hsm.ErrUnsupported)
	}
	// Answers without a status word, and answers that never end, are refused too.
	for _, answer := range [][]byte{{}, {0x90}, {0x61, 0xFF}, bytes.Repeat([]byte{0x61}, 30)} {
		card.before = func([]byte) ([]byte, error) { return append([]byte{}, answer...), nil }
		if _, err := device.Random(t.Context(), 16); err == nil {
			t.Errorf("%x: taken", answer)
		}
	}
	card.before = nil
	_, err = device.Random(t.Context(), 16)
	must(t, err)
}

// A key pair is listed even if it may not sign and its public half is missing. Its curve is unknown then.
func TestUnknownPublicHalf(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	data := cvc.Append([]byte{0x5F, 0x29, 1, 0}, 0x42, []byte("A"))
	data = cvc.Append(data, 0x7F49, cvc.RequestCurve(elliptic.P256()))
	data = append(cvc.Append(data, 0x5F20, []byte("B")), 0x91, 2, 0x80, 0x92)
	command := append([]byte{0, 0x46, 5, 0, 0, byte(len(data) >> 8), byte(len(data))}, data...)
	card.other(t, append(command, 0, 0))
	card.other(t, []byte{0, 0xE4, 2, 0, 2, 0xCE, 5})
	description := []byte("\xA0\x29\x30\x0E\x0C\x05eckey\x03\x02\x06\xC0\x04\x01\x01\x30\x0B\x04\x01\x20\x03\x03\x07\x30\x80\x02\x01\x05" +
		"\xA1\x0A\x30\x08\x30\x02\x04\x00\x02\x02\x01\x00")
	data = cvc.Append([]byte{0x54, 2, 0, 0}, 0x53, description)
	card.other(t, append([]byte{0, 0xD7, 0xC4, 5, byte(len(data))}, data...))
	objects, err := device.List(t.Context())
	if err != nil || len(objects) != 1 || objects[0].Public != nil || objects[0].Label != "eckey" || objects[0].Type != "" {
		t.Errorf("%+v, %v", objects, err)
	}
}

// The card may also name the right length to a command with lengths of two bytes.
func TestRightLengthOfExtended(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	asked := 0
	card.before = func(command []byte) ([]byte, error) {
		if command[1] != 0x58 {
			return nil, nil
		}
		if asked++; asked == 1 {
			return []byte{0x6C, 4}, nil
		}
		if !bytes.Equal(command, []byte{0x80, 0x58, 0, 0, 0, 0, 4}) {
			t.Errorf("asked again with %X", command)
		}
		return nil, nil
	}
	_, err := device.List(t.Context())
	must(t, err)
	// 6C00 means that the answer has 256 bytes.
	asked = 0
	card.before = func(command []byte) ([]byte, error) {
		if command[1] != 0x58 {
			return nil, nil
		}
		if asked++; asked == 1 {
			return []byte{0x6C, 0}, nil
		}
		if !bytes.Equal(command, []byte{0x80, 0x58, 0, 0, 0, 1, 0}) {
			t.Errorf("asked again with %X", command)
		}
		return []byte{0xCC, 0, 0x90, 0}, nil
	}
	_, err = device.List(t.Context())
	must(t, err)
}

// Newer firmware may report more about its DKEK than this driver reads.
func TestLongerDKEKState(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	card.before = func(command []byte) ([]byte, error) {
		if command[1] != 0x52 {
			return nil, nil
		}
		return append(bytes.Clone(card.Card.Transmit(command)[:10]), 1, 2, 0x90, 0), nil
	}
	if status, err := device.DKEK(t.Context()); err != nil || status.Shares != 1 || status.KCV == (hsm.KCV{}) {
		t.Errorf("%+v, %v", status, err)
	}
}

// Only some refusals of the card mean that the blob is damaged.
func TestRefusedUnwrap(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	_, err := device.Generate(t.Context(), 1, hsm.AES256, hsm.Attributes{})
	must(t, err)
	blob, err := device.Wrap(t.Context(), 1, "")
	must(t, err)
	for word, want := range map[[2]byte]error{
		{0x67, 0x00}: hsm.ErrTooLarge, {0x69, 0x85}: hsm.ErrUnsupported, {0x6A, 0x80}: hsm.ErrBadBlob, {0x69, 0x84}: hsm.ErrBadBlob,
	} {
		card.before = func(command []byte) ([]byte, error) {
			if command[1] != insUnwrap {
				return nil, nil
			}
			return word[:], nil
		}
		_, err := device.Unwrap(t.Context(), 2, blob, hsm.Attributes{})
		wants(t, err, want)
	}
}

// If a key that was made cannot be deleted again, the error does not say that nothing was done.
func TestUndoThatFails(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	card.before = func(command []byte) ([]byte, error) {
		switch command[1] {
		case insGenerate:
			return []byte{0x90, 0}, nil // without the request that belongs to a new key
		case 0xE4:
			return []byte{0x69, 0x85}, nil
		}
		return nil, nil
	}
	if _, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{}); err == nil || saysNotDone(err) {
		t.Errorf("got %v", err)
	}
}

// Unwrap reads the check value only after a login: without one, cards show zeros.
func TestUnwrapAfterLogout(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	_, err := device.Generate(t.Context(), 1, hsm.AES256, hsm.Attributes{})
	must(t, err)
	blob, err := device.Wrap(t.Context(), 1, "")
	must(t, err)
	must(t, device.Delete(t.Context(), 1))
	// So that the driver knows that the DKEK is complete.
	_, err = device.Generate(t.Context(), 2, hsm.AES256, hsm.Attributes{})
	must(t, err)
	card.other(t, selectIt())
	_, err = device.Unwrap(t.Context(), 1, blob, hsm.Attributes{})
	must(t, err)
}

// rsaOf returns the key with these primes, in hexadecimal digits.
func rsaOf(t *testing.T, first, second string) *rsa.PrivateKey {
	t.Helper()
	p, _ := new(big.Int).SetString(first, 16)
	q, _ := new(big.Int).SetString(second, 16)
	return withExponent(t, &rsa.PrivateKey{PublicKey: rsa.PublicKey{N: new(big.Int).Mul(p, q)}, Primes: []*big.Int{p, q}}, 65537)
}

// A public half is computed from multiples of the modulus. This key was chosen from some
// hundreds, because its multiples have another common factor.
func TestRecoverRSAOfMultiplesWithACommonFactor(t *testing.T) {
	made := rsaOf(t, "d59774359ab05b65fac6bb552b8295d43ff3eb7cd7c6306741a504008a852705"+
		"e59b6272af1eb80ed0685745b2f7e55140999aa923b1a3d3776bd07b646b0f93", "eeda97c6469d670040b1684e249926ad5ed5ba2bc087cba56401cbf013753547"+
		"ef6eaafcb53010220351c45294a96874500760208408551479655fa41c5fb55f")
	blob, err := keysOf(t).Wrap(keyblob.RSA{Key: made})
	must(t, err)
	object, err := ready(t, newCard(t), smartcard.Options{}).Unwrap(t.Context(), 1, blob, hsm.Attributes{})
	if err != nil || !keytype.PublicKeysEqual(object.Public, &made.PublicKey) {
		t.Errorf("%+v, %v", object, err)
	}
}

// A card may leave out the leading zeros of a private operation. This key was chosen because 2,
// raised to its private exponent, has one.
func TestRecoverRSAWithoutLeadingZeros(t *testing.T) {
	made := rsaOf(t, "db6481129df03ee8ce4b28b135875583df7fe58a6d12914e177af2de5a3fcce1"+
		"062dc6b3a6b8536ba314386ca22d72e4a92d086caa9cb36f2e813d8bfc5c3159", "f76144932938c3ad00bcea4b4c400394ebf10f96369954820c08b3a940832b42"+
		"2267b664dbccdbeb05a6fa582b06843f659785949b9abb901cf7737349a9d9d9")
	blob, err := keysOf(t).Wrap(keyblob.RSA{Key: made})
	must(t, err)
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	shorter := false
	card.before = func(command []byte) ([]byte, error) {
		if command[1] != insSign {
			return nil, nil
		}
		answer := card.Card.Transmit(command)
		trimmed := bytes.TrimLeft(answer, "\x00")
		shorter = shorter || len(trimmed) < len(answer)
		return trimmed, nil
	}
	object, err := device.Unwrap(t.Context(), 1, blob, hsm.Attributes{})
	if err != nil || !keytype.PublicKeysEqual(object.Public, &made.PublicKey) || !shorter {
		t.Errorf("%+v, %v, an answer was shorter: %v", object, err, shorter)
	}
}

// A card that refuses a command in its current state (6985) may still support it. A card that
// answers 6A81 does not.
func TestWrongStateIsNoLimit(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
	for word, doubtful := range map[[2]byte]bool{{0x69, 0x85}: true, {0x6A, 0x81}: false} {
		card.before = func(command []byte) ([]byte, error) {
			if command[1] != insSign {
				return nil, nil
			}
			return word[:], nil
		}
		err := sign(t, device, 1)
		if !errors.Is(err, hsm.ErrUnsupported) || errors.Is(err, hsm.ErrWrongState) != doubtful {
			t.Errorf("%X: %v", word, err)
		}
	}
}
