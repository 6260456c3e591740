# The playbook of month.sh: a job that logs its minute and who started it, and four healthy lines that end with 1.
- hosts: all
  gather_facts: false
  tasks:
    - copy:
        dest: /srv/tick
        mode: "0755"
        content: |
          #!/bin/sh
          echo "$(($(date +%s) / 60)) $(cat "/proc/$(cat /run/crond.pid)/comm")" >>/srv/ticks
    - service: { name: cron, state: started }
    - cron: { name: tick, cron_file: shop, user: root, job: /srv/tick }
    - cron: { name: "{{ item.key }}", job: "{{ item.value }}" }
      with_dict:
        slow job: flock -n /run/slow.lock sleep 90
        keep alive: flock -n /run/daemon.lock sleep infinity
        disk check: '[ $(df --output=avail / | tail -n 1) -lt 1 ] && echo "disk full"'
        log check: grep -i fatal /etc/hostname
