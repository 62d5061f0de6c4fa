package httpapi

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// MethodLoad is the RPC that returns the utilisation of a member's device.
const MethodLoad = "device.load"

// loadTimeout is how long a request to list the devices waits for responses to [MethodLoad].
const loadTimeout = time.Second

// rateScale converts operations per second to the integers in a [DeviceLoad].
const rateScale = 1000

// DeviceLoad is the response to [MethodLoad], and the wire form of device.Utilisation. Rate and Capacity are
// in operations per 1,000 seconds.
type DeviceLoad struct {
	Rate     uint64 `cbor:"1,keyasint,omitempty"`
	Waiting  uint32 `cbor:"2,keyasint,omitempty"` // queued operations
	UnderWay uint32 `cbor:"3,keyasint,omitempty"` // operations in flight
	AtOnce   uint32 `cbor:"4,keyasint"`           // maximum number of concurrent operations
	Capacity uint64 `cbor:"5,keyasint,omitempty"`
}

func (s *Server) handleLoad(context.Context, *fsm.Member, local.Empty) (DeviceLoad, error) {
	load := s.device.Utilisation()
	return DeviceLoad{
		Rate: uint64(max(load.Rate, 0) * rateScale), Capacity: uint64(load.Capacity * rateScale),
		Waiting: uint32(load.Waiting), UnderWay: uint32(load.InFlight), AtOnce: uint32(load.Concurrency),
	}, nil
}

// queryLoads returns the utilisation of the members' devices, by node ID. The entry is nil for a member that responds
// with an error. A member that does not respond has no entry.
func (s *Server) queryLoads(ctx context.Context, view *fsm.View) map[string]*api.DeviceLoad {
	type result struct {
		load      *api.DeviceLoad
		responded bool
	}
	queries := local.QueryMembers(ctx, s.node, view, loadTimeout, func(ctx context.Context, m *fsm.Member) result {
		load, err := s.queryLoad(ctx, m.ID)
		if err != nil {
			return result{responded: local.IsPeerResponse(err)}
		}
		return result{responded: true, load: &api.DeviceLoad{
			Rate: float64(load.Rate) / rateScale, Waiting: int(load.Waiting), UnderWay: int(load.UnderWay),
			AtOnce: int(load.AtOnce), Capacity: float64(load.Capacity) / rateScale,
		}}
	})

	loads := map[string]*api.DeviceLoad{}
	for _, query := range queries {
		if query.Result.responded {
			loads[query.Member.ID.String()] = query.Result.load
		}
	}
	return loads
}

func (s *Server) queryLoad(ctx context.Context, id dkek.NodeID) (load DeviceLoad, err error) {
	if id == s.node.ID() {
		return s.handleLoad(ctx, nil, local.Empty{})
	}
	err = s.node.RequestReport(ctx, id, MethodLoad, local.Empty{}, &load)
	return load, err
}
