package testyubihsm

import (
	"fmt"
	"io"
	"net/http"
)

// newConnector returns the HTTP API of a yubihsm-connector to which device is attached.
func newConnector(device *Device) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /connector/status", func(w http.ResponseWriter, _ *http.Request) {
		status := "OK"
		if device.isUnplugged() {
			status = "NO_DEVICE"
		}
		fmt.Fprintf(w, "status=%s\nserial=*\nversion=3.0.4\n", status)
	})
	mux.HandleFunc("POST /connector/api", func(w http.ResponseWriter, r *http.Request) {
		request, err := io.ReadAll(r.Body)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		response, delivered := device.exchange(request)
		if !delivered {
			http.Error(w, "no device", http.StatusInternalServerError)
			return
		}
		w.Write(response)
	})
	return mux
}
