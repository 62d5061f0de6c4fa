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

	"github.com/keycustodian/keycustodian/hsm/internal/helper"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// serviceName identifies the service in this file, which calls pcscd, the PC/SC daemon, on behalf of a Card.
// The service runs in a helper, a child process that the Card can kill, because PC/SC calls cannot be cancelled.
const serviceName = "pcsc"

func init() {
	helper.Register(serviceName, func() helper.Handler { return new(service).handle })
}

// A request is one of these bytes, followed by a payload where the comment gives one.
const (
	requestList       = 'L' // list the readers
	requestSerial     = 'S' // read a card's serial; payload: the reader's name
	requestConnect    = 'C' // connect if the serial matches; payload: the reader's name, a zero byte, the serial
	requestTransmit   = 'T' // send a command to the card; payload: the command
	requestDisconnect = 'D' // power the card down and release it
	requestPresent    = 'P' // release the card if it was removed
)

// A response begins with one of these bytes. The payload of responseOK depends on the request. It is a
// []readerState in JSON for requestList, one readerState in JSON for requestSerial and requestConnect, the
// card's response for requestTransmit, and otherwise empty.
const (
	responseOK     = 'A' // the request succeeded
	responseNoCard = 'N' // no card is connected, and no command was sent
	responseReset  = 'R' // the card was reset, and the command was not sent
	responseError  = 'E' // a call failed; payload: the 4-byte PC/SC error code
)

// readerState is the helper's description of a reader and its card.
type readerState struct {
	Name     string
	Occupied bool
	Events   uint32 // pcscd's count of card insertions and removals
	// Shared and Exclusive report whether a program is connected to the card in that mode.
	Shared, Exclusive bool
	ATR               []byte // the card's answer to reset, which indicates its model
	Serial            string // set if the card was queried and is a SmartCard-HSM
	Foreign           string // why a queried card was not recognised as a SmartCard-HSM
}

// service is the state of a helper process, which stays connected to at most one card.
type service struct {
	mu           sync.Mutex
	pcscCtx      *scard.Context // the context to which card belongs, or nil
	card         *scard.Card    // nil if no card is connected
	reader       readerState    // the state of the card's reader at the time of connection
	announcement io.Closer      // publishes the card's serial to other processes until it is closed; may be nil
}

// handle returns the response to a request, or nil if the request is empty or unknown. Requests are
// serialised, because a card executes one command at a time.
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

// errorResponse encodes err as a responseError. An error without a PC/SC code becomes an internal error.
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

// readStates returns the current state of each named reader, without waiting for a change.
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
		// PC/SC stores the event count in the upper 16 bits of the state.
		readers[i] = readerState{
			Name: names[i], Occupied: is(scard.StatePresent), ATR: state.Atr, Events: uint32(state.EventState) >> 16,
			Shared: is(scard.StateInuse), Exclusive: is(scard.StateExclusive),
		}
	}
	return readers, nil
}

// connect connects exclusively to the card in reader, and stays connected if the card has the given serial.
// The response describes the card even if its serial differs. Each connection has a new PC/SC context,
// because a restart of pcscd invalidates existing contexts.
func (s *service) connect(reader, serial string) []byte {
	s.disconnect(scard.LeaveCard)
	pcscCtx, err := scard.EstablishContext()
	if err != nil {
		return errorResponse(err)
	}
	s.pcscCtx = pcscCtx
	var state readerState
	s.card, state, err = connectWhenFree(pcscCtx, reader, scard.ShareExclusive)
	if err != nil {
		s.disconnect(scard.LeaveCard)
		return errorResponse(err)
	}
	if err := state.identify(directCard{s.card}); err != nil {
		s.disconnect(scard.LeaveCard)
		return errorResponse(err)
	}
	if state.Serial != serial {
		s.disconnect(scard.LeaveCard)
		return jsonResponse(state)
	}
	s.reader = state
	s.announcement = announce(reader, state.Events, serial)
	return jsonResponse(state)
}

// transmit sends a command to the connected card. pcscd reports a reset, a removal or an invalid handle
// before it sends anything, so in those cases the command was not sent. After any other error the outcome
// is unknown, and the card is powered down and disconnected.
func (s *service) transmit(command []byte) []byte {
	if s.card == nil {
		return []byte{responseNoCard}
	}
	response, err := directCard{s.card}.Transmit(context.Background(), command)
	// Every response ends in a 2-byte status word. A reader's driver may return less if the card is missing.
	if err == nil && len(response) < 2 {
		err = scard.ErrNotTransacted
	}
	if err == nil {
		defer secret.Wipe(response)
		return append(append(make([]byte, 0, 1+len(response)), responseOK), response...)
	}
	switch err {
	case scard.ErrResetCard:
		// After a reset, PC/SC rejects the handle until it is reconnected.
		reconnectErr := s.card.Reconnect(scard.ShareExclusive, scard.ProtocolT0|scard.ProtocolT1, scard.LeaveCard)
		if reconnectErr != nil {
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

// pollPresence responds with whether a card is still connected. It first disconnects if the card was
// removed or the reader's state cannot be read.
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

// disconnect releases the card, its context and its announcement. Pass scard.UnpowerCard to end a login
// that the next program would otherwise inherit. A reset would also end the login, but if pcscd is told
// to reset a card that was removed, it may fail to detect the next card.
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

// directCard adapts a PC/SC connection in the current process to smartcard.Card.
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
