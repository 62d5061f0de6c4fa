package httpapi

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// MethodLoad is the RPC that returns the utilisation of a member's device. Older releases do not support it.
const MethodLoad = "device.load"

// loadTimeout is how long a request to list the devices waits for responses to [MethodLoad].
const loadTimeout = time.Second

// DeviceLoad is the response to [MethodLoad], and the wire form of device.Utilisation. Rate and Capacity are
// in operations per 1,000 seconds. UnderWay corresponds to InFlight, and AtOnce to Concurrency.
type DeviceLoad struct {
	Rate     uint64 `cbor:"1,keyasint,omitempty"`
	Waiting  uint32 `cbor:"2,keyasint,omitempty"`
	UnderWay uint32 `cbor:"3,keyasint,omitempty"`
	AtOnce   uint32 `cbor:"4,keyasint"`
	Capacity uint64 `cbor:"5,keyasint,omitempty"`
}

func (s *Server) handleLoad(context.Context, *fsm.Member, local.Empty) (DeviceLoad, error) {
	l := s.device.Utilisation()
	return DeviceLoad{
		Rate: uint64(max(l.Rate, 0) * 1000), Capacity: uint64(l.Capacity * 1000),
		Waiting: uint32(l.Waiting), UnderWay: uint32(l.InFlight), AtOnce: uint32(l.Concurrency),
	}, nil
}

// queryLoads returns the utilisation of the members' devices, by node ID. The entry is nil for a member that
// responds with an error, as an older release does. A member that does not respond has no entry.
func (s *Server) queryLoads(ctx context.Context, view *fsm.View) map[string]*api.DeviceLoad {
	type answer struct {
		load  *api.DeviceLoad
		given bool // whether the member responded
	}
	results := local.QueryMembers(ctx, s.node, view, loadTimeout, func(ctx context.Context, m *fsm.Member) answer {
		l, err := s.queryLoad(ctx, m.ID)
		if err != nil {
			return answer{nil, local.IsPeerResponse(err)}
		}
		return answer{&api.DeviceLoad{
			Rate: float64(l.Rate) / 1000, Waiting: int(l.Waiting), UnderWay: int(l.UnderWay),
			AtOnce: int(l.AtOnce), Capacity: float64(l.Capacity) / 1000,
		}, true}
	})

	all := map[string]*api.DeviceLoad{}
	for _, a := range results {
		if a.Result.given {
			all[a.Member.ID.String()] = a.Result.load
		}
	}
	return all
}

func (s *Server) queryLoad(ctx context.Context, id dkek.NodeID) (l DeviceLoad, err error) {
	if id == s.node.ID() {
		return s.handleLoad(ctx, nil, local.Empty{})
	}
	err = s.node.CallMember(ctx, id, MethodLoad, local.Empty{}, &l)
	return l, err
}
