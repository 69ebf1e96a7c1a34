package main

import (
	"fmt"
	"log"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"syscall"
)

// process is a program of the test, which ends with it.
type process struct {
	cmd      *exec.Cmd
	expected atomic.Bool // that it ends
	ended    chan struct{}
}

// launch starts a program whose output goes to dir/NAME.log. That it ends by itself is a failure of the test.
func launch(dir, name, program string, args ...string) *process {
	out := value(os.OpenFile(filepath.Join(dir, name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	defer out.Close()
	p := &process{cmd: exec.Command(program, args...), ended: make(chan struct{})}
	p.cmd.Stdout, p.cmd.Stderr = out, out
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(p.cmd.Start())
	go func() {
		err := p.cmd.Wait()
		if !p.expected.Load() {
			log.Fatalf("%s ended by itself (%v): see %s", name, err, out.Name())
		}
		close(p.ended)
	}()
	return p
}

func (p *process) stop(signal syscall.Signal) {
	p.expected.Store(true)
	must(p.cmd.Process.Signal(signal))
	<-p.ended
}

// freePorts returns ports that nobody listened on a moment ago.
func freePorts(count int) []string {
	var ports []string
	for range count {
		listener := value(net.Listen("tcp", "127.0.0.1:0"))
		defer listener.Close()
		ports = append(ports, fmt.Sprint(listener.Addr().(*net.TCPAddr).Port))
	}
	return ports
}
