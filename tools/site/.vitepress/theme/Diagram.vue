<!-- Diagram draws a Mermaid diagram. It uses Mermaid's prebuilt script, which the build only has to copy. -->
<script>
import mermaidURL from '@mermaid-js/tiny/dist/mermaid.tiny.js?url'

let loading
let lastID = 0

/** loadMermaid loads the script once, when the reader opens the first page that has a diagram. */
const loadMermaid = () => loading ??= new Promise((onload, onerror) => {
  document.head.append(Object.assign(document.createElement('script'), { src: mermaidURL, onload, onerror }))
})
</script>

<script setup>
import { useData } from 'vitepress'
import { onMounted, ref, watch } from 'vue'

const props = defineProps({ source: String })
const { isDark } = useData()
const svg = ref('')

async function draw() {
  await loadMermaid()
  mermaid.initialize({
    startOnLoad: false,
    theme: isDark.value ? 'dark' : 'neutral',
    sequence: { wrap: true, actorMargin: 20, diagramMarginX: 8 }, // A narrower diagram gets larger text.
  })
  svg.value = (await mermaid.render(`diagram-${++lastID}`, decodeURIComponent(props.source))).svg
}

onMounted(draw)
watch(isDark, draw)
</script>

<template>
  <div class="diagram" v-html="svg" />
</template>
