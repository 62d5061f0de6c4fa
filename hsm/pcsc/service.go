//go:build pkcs11

package pcsc

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"io"
	"sync"

	"github.com/ebfe/scard"

	"github.com/keycustodian/keycustodian/hsm/helper"
	"github.com/keycustodian/keycustodian/internal/secret"
)

const serviceName = "pcsc"

func init() {
	helper.Register(serviceName, func() helper.Handler { return new(service).handle })
}

// The first byte of a request, and what follows it.
const (
	askList       = 'L' // nothing: list the readers
	askSerial     = 'S' // a reader's name: ask the card for its serial
	askConnect    = 'C' // a reader's name, a zero byte, a serial: keep the card if it has this serial
	askTransmit   = 'T' // a command
	askDisconnect = 'D' // nothing: release the card
	askPresent    = 'P' // nothing: release the card if it was pulled
)

// The first byte of an answer, and what follows it.
const (
	answerDone   = 'A' // JSON of []place; JSON of a place; the card's answer; nothing
	answerNone   = 'N' // nothing: no card is kept, and the command was not sent
	answerReset  = 'R' // nothing: the card was reset, and the command was not sent
	answerFailed = 'E' // PC/SC's error code in four bytes
)

// place is a reader with its card.
type place struct {
	Name     string
	Occupied bool
	Events   uint32 // how often a card was put in or pulled, as pcscd counts
	// Programs use the card: some that share it, or one that does not.
	Shared, Exclusive bool
	ATR               []byte
	Serial            string // if the card was asked and is a SmartCard-HSM
	Foreign           string // if the card was asked and is no SmartCard-HSM: the reason
}

// service is the helper's side: it keeps at most one card.
type service struct {
	mu           sync.Mutex
	system       *scard.Context // nil, or the context of the card
	card         *scard.Card    // nil: none is kept
	at           place          // where the card is
	announcement io.Closer      // nil, or the result of announce
}

// handle answers a request. Requests are handled one by one, since a card can only do one thing
// at a time.
func (s *service) handle(request []byte) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(request) == 0 {
		return nil
	}
	payload := request[1:]
	switch request[0] {
	case askList:
		return s.list()
	case askSerial:
		return s.serial(string(payload))
	case askConnect:
		reader, serial, _ := bytes.Cut(payload, []byte{0})
		return s.connect(string(reader), string(serial))
	case askTransmit:
		return s.transmit(payload)
	case askDisconnect:
		s.drop(scard.UnpowerCard)
		return []byte{answerDone}
	case askPresent:
		return s.present()
	}
	return nil
}

// failed returns the answer for a failed call.
func failed(err error) []byte {
	code := uint32(scard.ErrInternalError)
	var known scard.Error
	if errors.As(err, &known) {
		code = uint32(known)
	}
	return binary.BigEndian.AppendUint32([]byte{answerFailed}, code)
}

// list reads the state of the readers without using their cards.
func (s *service) list() []byte {
	system, err := scard.EstablishContext()
	if err != nil {
		return failed(err)
	}
	defer system.Release()
	places, err := readAllStates(system)
	if err != nil {
		return failed(err)
	}
	return encode(places)
}

func encode(value any) []byte {
	out, err := json.Marshal(value)
	if err != nil {
		return failed(err)
	}
	return append([]byte{answerDone}, out...)
}

func readAllStates(system *scard.Context) ([]place, error) {
	names, err := system.ListReaders()
	if err != nil {
		return nil, err
	}
	if len(names) == 0 {
		return nil, scard.ErrNoReadersAvailable
	}
	return readStates(system, names...)
}

// readStates reads the state of these readers.
func readStates(system *scard.Context, names ...string) ([]place, error) {
	states := make([]scard.ReaderState, len(names))
	for i, name := range names {
		states[i].Reader = name
	}
	if err := system.GetStatusChange(states, 0); err != nil && err != scard.ErrTimeout {
		return nil, err
	}
	places := make([]place, len(names))
	for i, state := range states {
		is := func(flag scard.StateFlag) bool { return state.EventState&flag != 0 }
		places[i] = place{
			Name: names[i], Occupied: is(scard.StatePresent), ATR: state.Atr, Events: uint32(state.EventState) >> 16,
			Shared: is(scard.StateInuse), Exclusive: is(scard.StateExclusive),
		}
	}
	return places, nil
}

// connect keeps the card in a reader if it has the wanted serial. The connection is exclusive.
// Each connection has a new context, since contexts are useless after a restart of pcscd.
func (s *service) connect(reader, serial string) []byte {
	s.drop(scard.LeaveCard)
	system, err := scard.EstablishContext()
	if err != nil {
		return failed(err)
	}
	s.system = system
	var at place
	if s.card, at, err = reach(system, reader, scard.ShareExclusive); err == nil {
		err = at.identify(direct{s.card})
	}
	if err != nil || at.Serial != serial {
		s.drop(scard.LeaveCard)
	} else {
		s.at, s.announcement = at, announce(reader, at.Events, serial)
	}
	if err != nil {
		return failed(err)
	}
	return encode(at)
}

// transmit sends a command. If a card was pulled or reset, pcscd reports that before it sends
// anything, so the command was not sent. After any other error the outcome is unknown, and the
// connection is dropped.
func (s *service) transmit(command []byte) []byte {
	if s.card == nil {
		return []byte{answerNone}
	}
	answer, err := direct{s.card}.Transmit(context.Background(), command)
	if err == nil && len(answer) < 2 { // a reader's driver may report a missing card so
		err = scard.ErrNotTransacted
	}
	if err == nil {
		defer secret.Wipe(answer)
		return append(append(make([]byte, 0, 1+len(answer)), answerDone), answer...)
	}
	switch err {
	case scard.ErrResetCard:
		if s.card.Reconnect(scard.ShareExclusive, scard.ProtocolT0|scard.ProtocolT1, scard.LeaveCard) != nil {
			s.drop(scard.LeaveCard)
		}
		return []byte{answerReset}
	case scard.ErrRemovedCard, scard.ErrInvalidHandle:
		s.drop(scard.LeaveCard)
		return []byte{answerNone}
	}
	s.drop(scard.UnpowerCard)
	return failed(err)
}

// present releases the card if it was pulled, and says whether one is kept.
func (s *service) present() []byte {
	if s.card == nil {
		return []byte{answerNone}
	}
	places, err := readStates(s.system, s.at.Name)
	if err != nil || !places[0].Occupied || places[0].Events != s.at.Events {
		s.drop(scard.LeaveCard)
		return []byte{answerNone}
	}
	return []byte{answerDone}
}

// drop releases the card. what says what happens to it. Without power, the card forgets the
// login, which the next program would inherit otherwise. A reset ends the login too, but a
// pcscd that is asked to reset a card that was pulled may not notice the next card.
func (s *service) drop(what scard.Disposition) {
	if s.card != nil {
		_ = s.card.Disconnect(what) // fails if the card is gone, which does no harm
	}
	if s.system != nil {
		_ = s.system.Release()
	}
	if s.announcement != nil {
		_ = s.announcement.Close()
	}
	s.card, s.system, s.announcement = nil, nil, nil
}

// direct is a connected card, used without a helper.
type direct struct{ card *scard.Card }

func (d direct) Transmit(_ context.Context, command []byte) ([]byte, error) {
	switch d.card.ActiveProtocol() {
	case scard.ProtocolT0, scard.ProtocolT1:
	default: // scard would panic
		return nil, scard.ErrProtoMismatch
	}
	if len(command) == 0 {
		return nil, scard.ErrInvalidParameter
	}
	return d.card.Transmit(command)
}

func (d direct) Close() error { return nil }
