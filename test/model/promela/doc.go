// Package promela has models of the protocol for the model checker spin. Its tests verify each model, show that
// disabling any rule yields a counter-example, and replay traces on the product's code with test/model/steps.
// README.md describes the models.
package promela
