package httpapi

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// MethodLoad asks a member how much its device has to do. Nodes of earlier versions lack it.
const MethodLoad = "device.load"

// loadTimeout is how long a list of devices waits for the members' loads.
const loadTimeout = time.Second

// DeviceLoad is device.Utilisation between members. Its rates are in uses in 1,000 seconds.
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

// queryLoads returns how much the members' devices have to do, by the members' IDs. It is nil for members
// that do not know the question. Those that do not answer are missing.
func (s *Server) queryLoads(ctx context.Context, view *fsm.View) map[string]*api.DeviceLoad {
	type answer struct {
		load  *api.DeviceLoad
		given bool
	}
	results := local.QueryMembers(ctx, s.node, view, loadTimeout, func(ctx context.Context, m *fsm.Member) answer {
		l, err := s.queryLoad(ctx, m.ID)
		if err != nil {
			return answer{nil, local.IsPeerResponse(err)}
		}
		return answer{&api.DeviceLoad{
			Rate: float64(l.Rate) / 1000, Waiting: int(l.Waiting), UnderWay: int(l.UnderWay), AtOnce: int(l.AtOnce), Capacity: float64(l.Capacity) / 1000,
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
	return l, s.node.CallMember(ctx, id, MethodLoad, local.Empty{}, &l)
}
