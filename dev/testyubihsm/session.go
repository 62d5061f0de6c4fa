package testyubihsm

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/pbkdf2"
	"crypto/sha256"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// This file implements the device's side of the secure channel, which is GlobalPlatform's SCP03.

// SessionTimeout is the time without a command after which a session expires.
const SessionTimeout = 30 * time.Second

const (
	maxSessions  = 16
	factoryKeyID = 1
	password     = "stand-in" // the drivers refuse the factory's password

	sessionKeySize = 16
	challengeSize  = 8
	cryptogramSize = 8
	macSize        = 8
	paddingMarker  = 0x80 // follows a plaintext, and is followed by zeros up to the end of the block
)

// purpose is the constant that distinguishes the values that are derived for a session.
type purpose byte

const (
	forCardCryptogram purpose = 0x00
	forHostCryptogram purpose = 0x01
	forEncryption     purpose = 0x04
	forCommandMAC     purpose = 0x06
	forResponseMAC    purpose = 0x07
)

// session is a secure channel. It occupies one of the device's session IDs even if the host never authenticates.
type session struct {
	id                                  byte
	encryption, commandMAC, responseMAC cipher.Block
	hostCryptogram                      []byte // the proof that the host must present
	authenticated                       bool
	chain                               [aes.BlockSize]byte // the whole MAC of the previous command
	counter                             uint64              // the number of encrypted commands so far
	lastUsed                            time.Duration       // on Device.clock
}

// factoryAuthenticationKey returns the only object of a new device. Its value is an encryption key and a MAC key.
func factoryAuthenticationKey() *object {
	const salt, iterations = "Yubico", 10_000
	value, err := pbkdf2.Key(sha256.New, password, []byte(salt), iterations, 2*sessionKeySize)
	if err != nil {
		panic(err)
	}
	key := newObject(typeAuthenticationKey, originImported, value, objectSpec{
		ID: factoryKeyID, Label: newLabel("DEFAULT AUTHKEY CHANGE THIS ASAP"), Domains: allDomains,
		Capabilities: allCapabilities, Algorithm: algAuthentication,
	})
	key.delegated = allCapabilities
	return key
}

// newAES returns the cipher for a key whose size is known to be valid.
func newAES(key []byte) cipher.Block {
	block, err := aes.NewCipher(key)
	if err != nil {
		panic(err)
	}
	return block
}

// derive returns size bytes, at most one block, from SCP03's key derivation function.
func derive(key cipher.Block, p purpose, challenges []byte, size int) []byte {
	const separator, iteration byte = 0, 1
	sum := keyblob.CMAC(key, encode([11]byte{}, p, separator, uint16(8*size), iteration, challenges))
	return sum[:size]
}

func (d *Device) createSession(keyID objectID, hostChallenge []byte) ([]byte, error) {
	if len(hostChallenge) != challengeSize {
		return nil, errWrongLength
	}
	key, err := d.store.get(objectRef{keyID, typeAuthenticationKey}, noCapabilities)
	if err != nil {
		return nil, err
	}
	id := slices.Index(d.sessions[:], nil)
	if id < 0 {
		return nil, errSessionsFull
	}

	cardChallenge := randomBytes(challengeSize)
	challenges := slices.Concat(hostChallenge, cardChallenge)
	encryptionKey, macKey := newAES(key.value[:sessionKeySize]), newAES(key.value[sessionKeySize:])
	s := &session{
		id:          byte(id),
		encryption:  newAES(derive(encryptionKey, forEncryption, challenges, sessionKeySize)),
		commandMAC:  newAES(derive(macKey, forCommandMAC, challenges, sessionKeySize)),
		responseMAC: newAES(derive(macKey, forResponseMAC, challenges, sessionKeySize)),
		lastUsed:    d.clock,
	}
	s.hostCryptogram = derive(s.commandMAC, forHostCryptogram, challenges, cryptogramSize)
	d.sessions[id] = s
	return encode(s.id, cardChallenge, derive(s.commandMAC, forCardCryptogram, challenges, cryptogramSize)), nil
}

// verifyMAC checks a message whose data is a session ID, a payload and a MAC. A wrong MAC ends the session.
func (d *Device) verifyMAC(message []byte) (s *session, payload []byte, err error) {
	if len(message) < headerSize+1+macSize {
		return nil, nil, errWrongLength
	}
	id := message[headerSize]
	if id >= maxSessions || d.sessions[id] == nil {
		return nil, nil, errInvalidSession
	}
	s = d.sessions[id]
	signed, mac := message[:len(message)-macSize], message[len(message)-macSize:]
	s.chain = keyblob.CMAC(s.commandMAC, encode(s.chain, signed))
	if !bytes.Equal(s.chain[:macSize], mac) {
		d.sessions[id] = nil
		return nil, nil, errAuthenticationFailed
	}
	s.lastUsed = d.clock
	return s, signed[headerSize+1:], nil
}

func (d *Device) authenticateSession(message []byte) error {
	s, cryptogram, err := d.verifyMAC(message)
	if err != nil {
		return err
	}
	if !bytes.Equal(cryptogram, s.hostCryptogram) {
		d.sessions[s.id] = nil
		return errAuthenticationFailed
	}
	s.authenticated = true
	return nil
}

// sessionMessage decrypts the command inside message, runs it, and returns its encrypted response.
func (d *Device) sessionMessage(message []byte) ([]byte, error) {
	s, ciphertext, err := d.verifyMAC(message)
	switch {
	case err != nil:
		return nil, err
	case !s.authenticated:
		return nil, errInvalidSession
	case len(ciphertext)%aes.BlockSize != 0:
		return nil, errWrongLength
	}
	s.counter++
	iv := encode(uint64(0), s.counter)
	s.encryption.Encrypt(iv, iv)

	padded := make([]byte, len(ciphertext))
	cipher.NewCBCDecrypter(s.encryption, iv).CryptBlocks(padded, ciphertext)
	inner, isPadded := bytes.CutSuffix(bytes.TrimRight(padded, "\x00"), []byte{paddingMarker})
	if !isPadded {
		return nil, errInvalidData
	}
	cmd, data, err := parseMessage(inner)
	if err != nil {
		return nil, err
	}

	result, err := d.runInSession(s, cmd, data)
	response := s.sealResponse(iv, encodeResponse(cmd, result, err))
	if headerSize+len(response) > maxMessageSize {
		response = s.sealResponse(iv, encodeResponse(cmd, nil, errWrongLength))
	}
	return response, nil
}

func (d *Device) runInSession(s *session, cmd command, data []byte) ([]byte, error) {
	if cmd == cmdCloseSession {
		d.sessions[s.id] = nil
		return nil, nil
	}
	run, known := sessionCommands[cmd]
	if !known {
		return nil, errInvalidCommand
	}
	return run(d, data)
}

// sealResponse returns the data of the outer response: the session ID, the encrypted inner response, and a MAC that
// also covers the outer header.
func (s *session) sealResponse(iv, inner []byte) []byte {
	padded := append(inner, paddingMarker)
	for len(padded)%aes.BlockSize != 0 {
		padded = append(padded, 0)
	}
	cipher.NewCBCEncrypter(s.encryption, iv).CryptBlocks(padded, padded)
	data := encode(s.id, padded)
	mac := keyblob.CMAC(s.responseMAC, encode(s.chain, cmdSessionMessage|responseFlag, uint16(len(data)+macSize), data))
	return append(data, mac[:macSize]...)
}
