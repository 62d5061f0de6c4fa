package testyubihsm

import (
	"crypto/rand"
	"fmt"
	"slices"
	"sync"
	"time"
)

// Device is a stand-in for a YubiHSM 2 with firmware 2.4.0. It is safe for concurrent use and, like the real device,
// runs one command at a time.
type Device struct {
	serial uint32

	mu        sync.Mutex
	unplugged bool
	loseNext  bool // see LoseNextMessage
	clock     time.Duration
	sessions  [maxSessions]*session // indexed by session ID; nil if free
	store     *store

	imports         int    // the number of IMPORT WRAPPED commands so far
	importsToReject int    // see RejectImports
	onReject        func() // may be nil
}

func newDevice(serial uint32) *Device {
	d := &Device{serial: serial, store: newStore()}
	d.store.mustAdd(factoryAuthenticationKey())
	return d
}

// Serial returns the serial number, as the module reports it.
func (d *Device) Serial() string { return fmt.Sprintf("%08d", d.serial) }

// Unplug removes the device from its connector, which ends all sessions.
func (d *Device) Unplug() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.unplugged = true
	clear(d.sessions[:])
}

// Replug reverses [Device.Unplug].
func (d *Device) Replug() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.unplugged = false
}

// LoseNextMessage makes the connector fail to deliver one message. The sessions remain.
func (d *Device) LoseNextMessage() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.loseNext = true
}

func (d *Device) isUnplugged() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.unplugged
}

// Idle advances the device's clock, and ends the sessions that expire in that time.
func (d *Device) Idle(duration time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.clock += duration
	for id, s := range d.sessions {
		if s != nil && d.clock-s.lastUsed >= SessionTimeout {
			d.sessions[id] = nil
		}
	}
}

// Sessions returns the number of sessions that were neither closed nor have expired.
func (d *Device) Sessions() (count int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, s := range d.sessions {
		if s != nil {
			count++
		}
	}
	return count
}

// Labels returns the sorted labels of all objects, including the authentication key.
func (d *Device) Labels() (labels []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, o := range d.store.objects {
		labels = append(labels, o.Label.String())
	}
	slices.Sort(labels)
	return labels
}

// RejectImports makes the device treat the next count wrapped objects as damaged. If onReject is not nil, the device
// calls it before each such response. It must not call the device's methods.
func (d *Device) RejectImports(count int, onReject func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.importsToReject, d.onReject = count, onReject
}

// Imports returns how often the device was asked to import a wrapped object.
func (d *Device) Imports() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.imports
}

// exchange returns the response to a message from the connector.
func (d *Device) exchange(message []byte) (response []byte, delivered bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.unplugged || d.loseNext {
		d.loseNext = false
		return nil, false
	}
	cmd, data, err := parseMessage(message)
	if err != nil {
		return encodeResponse(cmd, nil, err), true
	}

	var result []byte
	switch cmd {
	case cmdDeviceInfo:
		result = d.deviceInfo()
	case cmdCreateSession:
		result, err = withArguments((*Device).createSession)(d, data)
	case cmdAuthenticateSession:
		err = d.authenticateSession(message)
	case cmdSessionMessage:
		result, err = d.sessionMessage(message)
	default:
		err = errInvalidCommand
	}
	return encodeResponse(cmd, result, err), true
}

// handler runs a command and returns the data of its response. The caller holds Device.mu.
type handler func(d *Device, data []byte) ([]byte, error)

// withArguments returns a handler that decodes the fixed-size part of a command's data for run.
func withArguments[T any](run func(d *Device, arguments T, rest []byte) ([]byte, error)) handler {
	return func(d *Device, data []byte) ([]byte, error) {
		arguments, rest, err := decode[T](data)
		if err != nil {
			return nil, err
		}
		return run(d, arguments, rest)
	}
}

// sessionCommands has the commands that require a session, except for CLOSE SESSION.
var sessionCommands = map[command]handler{
	cmdPutOpaque:             withArguments((*Device).putOpaque),
	cmdGetOpaque:             withArguments((*Device).getOpaque),
	cmdListObjects:           (*Device).listObjects,
	cmdGetObjectInfo:         withArguments((*Device).getObjectInfo),
	cmdDeleteObject:          withArguments((*Device).deleteObject),
	cmdGenerateAsymmetricKey: withArguments((*Device).generateAsymmetricKey),
	cmdGetPublicKey:          withArguments((*Device).getPublicKey),
	cmdSignPKCS1:             withArguments((*Device).signPKCS1),
	cmdSignPSS:               withArguments((*Device).signPSS),
	cmdDecryptPKCS1:          withArguments((*Device).decryptPKCS1),
	cmdDecryptOAEP:           withArguments((*Device).decryptOAEP),
	cmdSignECDSA:             withArguments((*Device).signECDSA),
	cmdDeriveECDH:            withArguments((*Device).deriveECDH),
	cmdGenerateSymmetricKey:  withArguments((*Device).generateSymmetricKey),
	cmdEncryptECB:            withArguments((*Device).encryptECB),
	cmdPutWrapKey:            withArguments((*Device).putWrapKey),
	cmdExportWrapped:         withArguments((*Device).exportWrapped),
	cmdImportWrapped:         withArguments((*Device).importWrapped),
	cmdGetPseudoRandom:       withArguments((*Device).getPseudoRandom),
}

func (d *Device) deviceInfo() []byte {
	const logCapacity, logEntries byte = 62, 0
	firmware := [3]byte{2, 4, 0}
	info := encode(firmware, d.serial, logCapacity, logEntries)
	for a := algorithm(1); a <= lastAlgorithm; a++ {
		info = append(info, byte(a))
	}
	return info
}

func (*Device) getPseudoRandom(size uint16, _ []byte) ([]byte, error) {
	return randomBytes(int(size)), nil
}

func randomBytes(size int) []byte {
	b := make([]byte, size)
	rand.Read(b)
	return b
}
