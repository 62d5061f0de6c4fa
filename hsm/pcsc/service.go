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
	requestList       = 'L' // nothing: list the readers
	requestSerial     = 'S' // a reader's name: ask the card for its serial
	requestConnect    = 'C' // a reader's name, a zero byte, a serial: keep the card if it has this serial
	requestTransmit   = 'T' // a command
	requestDisconnect = 'D' // nothing: release the card
	requestPresent    = 'P' // nothing: release the card if it was pulled
)

// The first byte of an answer, and what follows it.
const (
	responseOK     = 'A' // JSON of []place; JSON of a place; the card's answer; nothing
	responseNoCard = 'N' // nothing: no card is kept, and the command was not sent
	responseReset  = 'R' // nothing: the card was reset, and the command was not sent
	responseError  = 'E' // PC/SC's error code in four bytes
)

// readerState is a reader with its card.
type readerState struct {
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
	pcscCtx      *scard.Context // nil, or the context of the card
	card         *scard.Card    // nil: none is kept
	reader       readerState    // where the card is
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
	case requestList:
		return s.list()
	case requestSerial:
		return s.querySerial(string(payload))
	case requestConnect:
		reader, serial, _ := bytes.Cut(payload, []byte{0})
		return s.connect(string(reader), string(serial))
	case requestTransmit:
		return s.transmit(payload)
	case requestDisconnect:
		s.disconnect(scard.UnpowerCard)
		return []byte{responseOK}
	case requestPresent:
		return s.pollPresence()
	}
	return nil
}

// errorResponse returns the answer for a failed call.
func errorResponse(err error) []byte {
	code := uint32(scard.ErrInternalError)
	var pcscErr scard.Error
	if errors.As(err, &pcscErr) {
		code = uint32(pcscErr)
	}
	return binary.BigEndian.AppendUint32([]byte{responseError}, code)
}

// list reads the state of the readers without using their cards.
func (s *service) list() []byte {
	pcscCtx, err := scard.EstablishContext()
	if err != nil {
		return errorResponse(err)
	}
	defer pcscCtx.Release()
	states, err := readAllStates(pcscCtx)
	if err != nil {
		return errorResponse(err)
	}
	return jsonResponse(states)
}

func jsonResponse(value any) []byte {
	out, err := json.Marshal(value)
	if err != nil {
		return errorResponse(err)
	}
	return append([]byte{responseOK}, out...)
}

func readAllStates(pcscCtx *scard.Context) ([]readerState, error) {
	names, err := pcscCtx.ListReaders()
	if err != nil {
		return nil, err
	}
	if len(names) == 0 {
		return nil, scard.ErrNoReadersAvailable
	}
	return readStates(pcscCtx, names...)
}

// readStates reads the state of these readers.
func readStates(pcscCtx *scard.Context, names ...string) ([]readerState, error) {
	states := make([]scard.ReaderState, len(names))
	for i, name := range names {
		states[i].Reader = name
	}
	if err := pcscCtx.GetStatusChange(states, 0); err != nil && err != scard.ErrTimeout {
		return nil, err
	}
	readers := make([]readerState, len(names))
	for i, state := range states {
		is := func(flag scard.StateFlag) bool { return state.EventState&flag != 0 }
		readers[i] = readerState{
			Name: names[i], Occupied: is(scard.StatePresent), ATR: state.Atr, Events: uint32(state.EventState) >> 16,
			Shared: is(scard.StateInuse), Exclusive: is(scard.StateExclusive),
		}
	}
	return readers, nil
}

// connect keeps the card in a reader if it has the wanted serial. The connection is exclusive.
// Each connection has a new context, since contexts are useless after a restart of pcscd.
func (s *service) connect(reader, serial string) []byte {
	s.disconnect(scard.LeaveCard)
	pcscCtx, err := scard.EstablishContext()
	if err != nil {
		return errorResponse(err)
	}
	s.pcscCtx = pcscCtx
	var state readerState
	if s.card, state, err = connectWhenFree(pcscCtx, reader, scard.ShareExclusive); err == nil {
		err = state.identify(directCard{s.card})
	}
	if err != nil || state.Serial != serial {
		s.disconnect(scard.LeaveCard)
	} else {
		s.reader, s.announcement = state, announce(reader, state.Events, serial)
	}
	if err != nil {
		return errorResponse(err)
	}
	return jsonResponse(state)
}

// transmit sends a command. If a card was pulled or reset, pcscd reports that before it sends
// anything, so the command was not sent. After any other error the outcome is unknown, and the
// connection is dropped.
func (s *service) transmit(command []byte) []byte {
	if s.card == nil {
		return []byte{responseNoCard}
	}
	response, err := directCard{s.card}.Transmit(context.Background(), command)
	if err == nil && len(response) < 2 { // a reader's driver may report a missing card so
		err = scard.ErrNotTransacted
	}
	if err == nil {
		defer secret.Wipe(response)
		return append(append(make([]byte, 0, 1+len(response)), responseOK), response...)
	}
	switch err {
	case scard.ErrResetCard:
		if s.card.Reconnect(scard.ShareExclusive, scard.ProtocolT0|scard.ProtocolT1, scard.LeaveCard) != nil {
			s.disconnect(scard.LeaveCard)
		}
		return []byte{responseReset}
	case scard.ErrRemovedCard, scard.ErrInvalidHandle:
		s.disconnect(scard.LeaveCard)
		return []byte{responseNoCard}
	}
	s.disconnect(scard.UnpowerCard)
	return errorResponse(err)
}

// pollPresence releases the card if it was pulled, and says whether one is kept.
func (s *service) pollPresence() []byte {
	if s.card == nil {
		return []byte{responseNoCard}
	}
	states, err := readStates(s.pcscCtx, s.reader.Name)
	if err != nil || !states[0].Occupied || states[0].Events != s.reader.Events {
		s.disconnect(scard.LeaveCard)
		return []byte{responseNoCard}
	}
	return []byte{responseOK}
}

// disconnect releases the card. what says what happens to it. Without power, the card forgets the
// login, which the next program would inherit otherwise. A reset ends the login too, but a
// pcscd that is asked to reset a card that was pulled may not notice the next card.
func (s *service) disconnect(disposition scard.Disposition) {
	if s.card != nil {
		_ = s.card.Disconnect(disposition) // fails if the card is gone, which does no harm
	}
	if s.pcscCtx != nil {
		_ = s.pcscCtx.Release()
	}
	if s.announcement != nil {
		_ = s.announcement.Close()
	}
	s.card, s.pcscCtx, s.announcement = nil, nil, nil
}

// directCard is a connected card, used without a helper.
type directCard struct{ card *scard.Card }

func (d directCard) Transmit(_ context.Context, command []byte) ([]byte, error) {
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

func (d directCard) Close() error { return nil }
