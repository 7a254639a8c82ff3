// Command epp is llm-d's endpoint picker with the plugin kvindex-producer.
// Its flags and its configuration are llm-d's.
package main

import (
	"os"

	"github.com/llm-d/llm-d-router/cmd/epp/runner"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	// Unlike llm-d's image, ours has no file with the public root certificates.
	_ "golang.org/x/crypto/x509roots/fallback"
	ctrl "sigs.k8s.io/controller-runtime"

	"kvindex.io/llm-d/producer"
)

func main() {
	// An alpha plugin would need the flag --allow-experimental-plugins.
	plugin.Register(producer.Type, plugin.StabilityBeta, producer.New)
	if err := runner.NewRunner().Run(ctrl.SetupSignalHandler()); err != nil {
		// The runner has logged the error.
		os.Exit(1)
	}
}
