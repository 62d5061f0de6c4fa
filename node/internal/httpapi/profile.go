package httpapi

import (
	"bytes"
	"context"
	"runtime/pprof"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// takeProfile returns a CPU or goroutine profile of the whole process. It also works while the node is sealed.
func takeProfile(ctx context.Context, r *request, q *api.ProfileRequest) (_ api.Profile, err error) {
	var file bytes.Buffer
	switch {
	case q.Kind == api.ProfileGoroutine && q.Seconds == 0:
		err = pprof.Lookup("goroutine").WriteTo(&file, 0) // debug level 2 would reveal the values of arguments
	case q.Kind == api.ProfileCPU && q.Seconds >= 1 && q.Seconds <= api.MaxProfileSeconds:
		err = r.server.profileCPU(ctx, &file, time.Duration(q.Seconds)*time.Second)
	default:
		err = local.Malformed("the profile kind must be cpu or goroutine. A cpu profile requires 1 to %d seconds. "+
			"A goroutine profile takes no duration", api.MaxProfileSeconds)
	}
	return api.Profile{Pprof: file.Bytes()}, err
}

func (s *Server) profileCPU(ctx context.Context, file *bytes.Buffer, duration time.Duration) error {
	if err := pprof.StartCPUProfile(file); err != nil {
		return &api.Error{Code: api.CodeWrongState, Message: "another CPU profile of this process is running",
			Hint: "try again when it has ended"}
	}
	defer pprof.StopCPUProfile()
	s.node.Logger().Info("a CPU profile has started", "duration", duration)
	select {
	case <-time.After(duration):
		return nil
	case <-ctx.Done():
		s.node.Logger().Info("a CPU profile was cancelled")
		return ctx.Err()
	case <-s.closing:
		return &api.Error{Code: api.CodeUnavailable, Message: "the node is stopping"}
	}
}
