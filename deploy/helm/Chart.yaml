apiVersion: v2
name: sched
description: A replicated task scheduler. It runs commands, HTTP requests, mails and work for your own programs.
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.29.0-0"
